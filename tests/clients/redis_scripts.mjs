// Node libraries that need Lua scripts, used concurrently, and older releases that read SCAN cursors as numbers.
// Each argument is the Redis port of one node of the same cluster.

import assert from "node:assert/strict";
import { once } from "node:events";
import { promisify } from "node:util";
import SessionStore from "connect-redis-7";
import express from "express";
import { rateLimit } from "express-rate-limit";
import IoRedis from "ioredis";
import { RedisStore } from "rate-limit-redis";
import { RateLimiterRedis } from "rate-limiter-flexible";
import { createClient } from "redis-4";
import Redlock from "redlock";

const ports = process.argv.slice(2).map(Number);
const clients = ports.map((port) => new IoRedis({ port }));
const old = await createClient({ url: `redis://127.0.0.1:${ports.at(-1)}` }).connect();

// Starts `count` calls of work(node) at once, spread over the nodes.
const concurrently = (count, work) => Promise.all(Array.from({ length: count }, (_, index) => work(index % ports.length)));

async function flexible() {
  const limiters = clients.map((storeClient) => new RateLimiterRedis({ storeClient, points: 25, duration: 600 }));
  const refused = (result) => (result instanceof Error ? Promise.reject(result) : false);
  const allowed = await concurrently(60, (node) => limiters[node].consume("ada").then(() => true, refused));
  assert.equal(allowed.filter(Boolean).length, 25);
  assert.equal((await limiters[0].get("ada")).consumedPoints, 60);
}

async function expressLimit() {
  const servers = clients.map((client) => {
    const store = new RedisStore({ sendCommand: (...words) => client.call(...words) });
    const app = express().use(rateLimit({ windowMs: 600_000, limit: 25, store }));
    return app.get("/", (_, response) => response.send("hello")).listen(0, "127.0.0.1");
  });
  await Promise.all(servers.map((server) => once(server, "listening")));
  const responses = await concurrently(60, (node) => fetch(`http://127.0.0.1:${servers[node].address().port}/`));
  const count = (status) => responses.filter((response) => response.status === status).length;
  assert.deepEqual([count(200), count(429)], [25, 35]);
  servers.forEach((server) => server.close().closeAllConnections());
}

async function redlock() {
  const managers = clients.map((client) => new Redlock([client], { retryCount: -1, retryDelay: 20, retryJitter: 20 }));
  await concurrently(12, async (node) => {
    const lock = await managers[node].lock("mutex", 60_000);
    await clients[node].set("protected", Number(await clients[node].get("protected")) + 1);
    await (await lock.extend(60_000)).unlock();
  });
  assert.deepEqual(await clients[0].mget("protected", "mutex"), ["12", null]);
}

async function scanIterator() {
  const names = Array.from({ length: 300 }, (_, index) => `page:${index}`);
  await Promise.all(names.map((name) => old.set(name, "x")));
  const found = [];
  for await (const name of old.scanIterator({ MATCH: "page:*", COUNT: 10 })) found.push(name);
  assert.deepEqual(found.sort(), names.sort());
}

async function sessions() {
  const store = new SessionStore({ client: old, ttl: 600, scanCount: 10 });
  const call = (method, ...values) => promisify(store[method]).apply(store, values);
  await Promise.all(Array.from({ length: 50 }, (_, id) => call("set", String(id), { cookie: {}, user: id })));
  assert.equal((await call("get", "7")).user, 7);
  assert.deepEqual([await call("length"), (await call("all")).length], [50, 50]);
  await call("clear");
  assert.equal(await call("length"), 0);
}

await clients[0].flushdb();
for (const [name, run] of [
  ["rate-limiter-flexible", flexible],
  ["rate-limit-redis", expressLimit],
  ["redlock", redlock],
  ["node-redis 4", scanIterator],
  ["connect-redis 7", sessions],
]) {
  await run();
  console.log(`ok ${name}, nodes: ${ports.length}`);
}
await Promise.all([old, ...clients].map((client) => client.quit()));
