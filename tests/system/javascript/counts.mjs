// Reports the Socket.IO and BullMQ answers that count other connections. See test_load_balancer.py.

import { once } from "node:events";
import { createServer } from "node:http";
import { createInterface } from "node:readline";
import { createAdapter } from "@socket.io/redis-adapter";
import { Queue, Worker } from "bullmq";
import { Redis } from "ioredis";
import { Server } from "socket.io";
import { io } from "socket.io-client";

const log = (error) => console.error(error.message);

// Connections open one by one, so that round robin puts a publisher and its subscriber on different nodes.
async function connect() {
  const redis = new Redis(process.env.REDIS_URL, { maxRetriesPerRequest: null }).on("error", log);
  await redis.ping();
  return redis;
}

// Three Socket.IO servers, with one client each.
const servers = [];
let handled = 0;
while (servers.length < 3) {
  const http = createServer().listen(0, "127.0.0.1");
  const publisher = await connect();
  const subscriber = await connect();
  const server = new Server(http, { adapter: createAdapter(publisher, subscriber) });
  server.on("count", (acknowledge) => acknowledge(++handled));
  servers.push(server);

  // This reply follows those to the adapter's subscriptions.
  await subscriber.ping();
  await once(io(`http://127.0.0.1:${http.address().port}`), "connect");
}

const connection = await connect();
const queue = new Queue("jobs", { connection }).on("error", log);
for (let workers = 0; workers < 6; workers++) {
  await new Worker("jobs", async () => {}, { connection }).on("error", log).waitUntilReady();
}

async function answers() {
  const sockets = [];
  handled = 0;
  for (const server of servers) {
    sockets.push((await server.fetchSockets()).length);
    await server.serverSideEmitWithAck("count");
  }

  const workers = await queue.getWorkers();
  return { fetchSockets: sockets, serverSideEmitWithAck: handled, getWorkers: workers.length };
}

for await (const _ of createInterface(process.stdin)) {
  console.log(JSON.stringify((await answers().catch(log)) ?? {}));
}
process.exit();
