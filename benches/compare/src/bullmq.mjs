// node bullmq.mjs MILLISECONDS HOST:PORT…
// 32 producers add jobs, then 3 workers take 16 at a time. Prints [[added/s, done/s], errors].
import { setTimeout } from "node:timers/promises";
import { Queue, Worker } from "bullmq";

const [duration, ...addresses] = process.argv.slice(2);
const server = (number) => {
  const [host, port] = addresses[number % addresses.length].split(":");
  return { connection: { host, port: Number(port) } };
};
let [added, done, errors] = [0, 0, 0];
let start = performance.now();
const elapsed = () => performance.now() - start;

const queue = new Queue("mail", server(0));
const produce = async () => {
  while (elapsed() < duration) {
    const job = queue.add("mail", { to: "a@example.com" }, { removeOnComplete: true });
    await job.then(() => added++, () => errors++);
  }
};
await Promise.all(Array.from({ length: 32 }, produce));
const addRate = (1000 * added) / elapsed();

start = performance.now();
for (const number of [0, 1, 2]) {
  const worker = new Worker("mail", async () => {}, { ...server(number), concurrency: 16 });
  worker.on("completed", () => done++).on("error", () => errors++);
}
while (elapsed() < duration && done < added) await setTimeout(10);
console.log(JSON.stringify([[addRate, (1000 * done) / elapsed()], errors]));
process.exit();
