// Adds and runs BullMQ jobs. Each job appends its number to the file `done`.

import { appendFileSync } from "node:fs";
import { Queue, Worker } from "bullmq";
import { Redis } from "ioredis";

const options = () => ({
  prefix: "{bull}",
  connection: new Redis(process.env.REDIS_URL, { maxRetriesPerRequest: null }),
});
const report = (error) => console.error(error.message);

const run = async (job) => appendFileSync("done", `${job.data}\n`);
const worker = new Worker("jobs", run, { ...options(), concurrency: 50, removeOnComplete: { count: 0 } });
const queue = new Queue("jobs", options());
for (const part of [worker, queue]) part.on("error", report);

let next = 0;
const add = async () => {
  while (next < Number(process.env.JOBS)) {
    const number = next++;
    const job = () => queue.add("job", number, { jobId: `job-${number}` });
    while (!(await job().catch(report))) {
      // The id makes it safe to add the job again.
    }
  }
};
await Promise.all(Array.from({ length: 50 }, add));
