// Increments keys through the client that the first argument names, and prints the time of each success.

import { setTimeout as sleep } from "node:timers/promises";
import { Cluster, Redis } from "ioredis";
import { createCluster } from "redis";

const [name, ...addresses] = process.argv.slice(2);
const nodes = addresses.map((address) => address.split(":")).map(([host, port]) => ({ host, port: Number(port) }));

const clients = {
  "ioredis-cluster": () => new Cluster(nodes),
  "ioredis-sentinel": () => new Redis({ sentinels: nodes, name: "any" }),
  "node-redis-cluster": () => createCluster({ rootNodes: nodes.map((socket) => ({ socket })) }),
};
const client = clients[name]();
client.on("error", (error) => console.error(error.message));
if (name == "node-redis-cluster") await client.connect();

for (let number = 0; ; number++) {
  try {
    await client.incr(`key${number % 100}`);
    console.log(Date.now() / 1000);
  } catch (error) {
    console.error(error.message);
  }
  await sleep(20);
}
