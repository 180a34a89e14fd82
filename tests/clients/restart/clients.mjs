// The Node.js clients of run.py.

import assert from "node:assert/strict";
import { createInterface } from "node:readline";
import IoRedis from "ioredis";
import { createClient, createCluster } from "redis";

const [plain, cluster] = process.argv.slice(2, 4).map((port) => ({ host: "127.0.0.1", port: Number(port) }));
const password = process.argv[4];

// For each client, a function that creates it, and one that returns a connection to each of its nodes.
const libraries = {
  ioredis: [() => new IoRedis({ ...plain, password }), (it) => [it]],
  "ioredis-cluster": [() => new IoRedis.Cluster([cluster], { redisOptions: { password } }), ioredisNodes],
  "node-redis": [() => createClient({ socket: plain, password }), (it) => [it]],
  "node-redis-cluster": [
    () => createCluster({ rootNodes: [{ socket: cluster }], defaults: { password } }),
    (it) => Promise.all(it.masters.map((node) => it.nodeClient(node))),
  ],
};
const clients = {};
console.log(Object.keys(libraries).join(" "));

function ioredisNodes(client) {
  if (client.status !== "ready") throw new Error(`the client has no slot map: ${client.status}`);
  return client.nodes("master");
}

async function connect(name, client) {
  // Without a listener, a lost connection ends the process.
  client.on("error", () => {});
  await (name.includes("ioredis") ? client.ping() : client.connect());
  return client;
}

async function run(name, action) {
  const [create, nodesOf] = libraries[name.replace("idle-", "")];
  const client = (clients[name] ??= await connect(name, create()));
  if (action === "read") {
    for (let number = 0; number < 200; number++) assert.equal(await client.get(`fixed:${number}`), "v");
    return "";
  }
  if (action === "use") {
    const value = String(Math.random());
    for (let number = 0; number < 10; number++) {
      await client.set(`${name}:${number}`, value);
      assert.equal(await client.get(`${name}:${number}`), value);
    }
    return "";
  }
  const nodes = await nodesOf(client);
  if (action === "nodes") return nodes.length;
  return (await Promise.all(nodes.map((node) => node.keys("fixed:*")))).flat().join(" ");
}

for await (const line of createInterface({ input: process.stdin })) {
  try {
    console.log(`ok ${await run(...line.split(" "))}`);
  } catch (error) {
    console.log(error instanceof assert.AssertionError ? "wrong" : "error", JSON.stringify(String(error)));
  }
}
process.exit(0);
