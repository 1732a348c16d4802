// A BullMQ worker or producer. See ../pair_jobs.go.
const { appendFileSync } = require("node:fs");
const { Queue, Worker } = require("bullmq");

const connection = { url: process.env.REDIS_URL };
const count = () => appendFileSync("count", ".");

if (process.argv[2] === "work") {
  new Worker("jobs", async () => count(), { connection, concurrency: 5 }).waitUntilReady().then(count);
} else {
  const queue = new Queue("jobs", { connection });
  const job = { name: "job", data: "v".repeat(200), opts: { removeOnComplete: 100 } };
  queue.addBulk(Array(Number(process.argv[2])).fill(job)).then(() => queue.close());
}
