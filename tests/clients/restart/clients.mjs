// The Node.js clients of run.py.

import assert from "node:assert/strict";
import { createInterface } from "node:readline";
import IoRedis from "ioredis";
import { createClient, createCluster } from "redis";

const [plain, cluster] = process.argv.slice(2, 4).map((port) => ({ host: "127.0.0.1", port: Number(port) }));
const password = process.argv[4];

// Each client, and a function that returns a connection to each of its nodes.
const clients = {
  ioredis: [new IoRedis({ ...plain, password }), (it) => [it]],
  "ioredis-cluster": [new IoRedis.Cluster([cluster], { redisOptions: { password } }), (it) => it.nodes("master")],
  "node-redis": [createClient({ socket: plain, password }), (it) => [it]],
  "node-redis-cluster": [
    createCluster({ rootNodes: [{ socket: cluster }], defaults: { password } }),
    (it) => Promise.all(it.masters.map((node) => it.nodeClient(node))),
  ],
};
for (const [name, [client]] of Object.entries(clients)) {
  // Without a listener, a lost connection ends the process.
  client.on("error", () => {});
  await (name.startsWith("ioredis") ? client.ping() : client.connect());
}
console.log(Object.keys(clients).join(" "));

async function run(name, action) {
  const [client, nodesOf] = clients[name];
  if (action === "use") {
    const value = String(Math.random());
    for (let number = 0; number < 300; number++) {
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
