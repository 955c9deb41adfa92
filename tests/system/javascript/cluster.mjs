// Pushes to lists through ioredis or node-redis, as test_cluster_clients.py describes.

import { existsSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { Cluster } from "ioredis";
import { createCluster } from "redis";

const [name, ...addresses] = process.argv.slice(2);
const nodes = addresses.map((address) => address.split(":")).map(([host, port]) => ({ host, port: Number(port) }));
const report = (error) => console.error(error.message);

let push, scans;
if (name == "ioredis") {
  const client = new Cluster(nodes).on("error", report);
  push = async (key, numbers) => {
    const results = await client.pipeline(numbers.map((number) => ["rpush", key, number])).exec();
    for (const [error] of results) if (error) throw error;
  };
  scans = () => client.nodes("master").map((node) => node.scanStream({ match: `${name}:*`, count: 3 }));
} else {
  // See "Cluster clients in a failover" in docs/failover.md.
  const defaults = { socket: { reconnectStrategy: (retries) => retries < 20 && 500 } };
  const client = await createCluster({ rootNodes: nodes.map((socket) => ({ socket })), defaults }).on("error", report).connect();
  push = (key, numbers) => Promise.all(numbers.map((number) => client.rPush(key, `${number}`)));
  scans = () => client.masters.map(async (node) => (await client.nodeClient(node)).scanIterator({ MATCH: `${name}:*`, COUNT: 3 }));
}

for (let batch = 1; !existsSync("stop"); batch++) {
  const key = `${name}:${batch % 20}`;
  const numbers = [0, 1, 2, 3].map((offset) => 4 * batch + offset);
  await push(key, numbers).then(() => numbers.forEach((number) => console.log(`${key} ${number}`)), report);
  await sleep(10);
}

for (const scan of scans()) {
  for await (const keys of await scan) keys.forEach((key) => console.log(key, "scanned"));
}
process.exit();
