// A BullMQ worker or producer.
import { appendFileSync } from "node:fs";
import { createInterface } from "node:readline";
import { Queue, Worker } from "bullmq";

const connection = { url: process.env.REDIS_URL };

const payloadOf = (id, kind) => (kind === "large" ? id.padEnd(5e6, "abcdefg") : undefined);

async function perform(job) {
  if (job.data.payload !== payloadOf(job.data.id, job.name)) {
    throw new Error("wrong payload");
  }
  if (job.name === "retried" && job.attemptsMade === 0) {
    throw new Error("first attempt");
  }
  appendFileSync("completed", `${job.data.id}\n`);
}

async function produce() {
  const queue = new Queue("jobs", { connection, defaultJobOptions: { attempts: 3, backoff: 1000 } });
  for await (const line of createInterface({ input: process.stdin })) {
    const [id, kind] = line.split(" ");
    try {
      await queue.add(kind, { id, payload: payloadOf(id, kind) }, { delay: kind === "delayed" ? 1000 : 0 });
      console.log("ok");
    } catch (error) {
      console.log(JSON.stringify(error.message));
    }
  }
}

if (process.argv[2] === "work") {
  new Worker("jobs", perform, { connection, concurrency: 10 }).on("error", (error) => console.error(error.message));
} else {
  await produce();
}
