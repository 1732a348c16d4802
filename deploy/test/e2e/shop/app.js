// Stores a small shop's sessions, cache and BullMQ queue at the Redis URL in the first argument.
const { Queue, Worker } = require("bullmq");
const Redis = require("ioredis");

async function main() {
  const connection = new Redis(process.argv[2], { maxRetriesPerRequest: null });

  const queue = new Queue("emails", { connection });
  await queue.add("receipt", { to: "customer@example.com", order: 1042 }, { attempts: 3 });
  const worker = new Worker("emails", async () => ({ sent: true }), { connection });
  await new Promise((resolve) => worker.once("completed", resolve));
  await worker.close();
  await queue.add("newsletter", { issue: 7 });

  await connection.xgroup("CREATE", "bull:emails:events", "analytics", "0");
  await connection.xgroup("CREATE", "bull:emails:events", "audit", "0");
  await connection.xreadgroup("GROUP", "audit", "worker", "COUNT", 2, "STREAMS", "bull:emails:events", ">");
  await connection.xgroup("SETID", "bull:emails:events", "audit", "$");

  for (let start = 0; start < 100_000; start += 10_000) {
    await connection.rpush("visits", Array.from({ length: 10_000 }, (_, i) => `visit ${start + i}`));
  }

  const markup = "<img src=x onerror=alert(1)>";
  await connection.hset("upload", markup, markup, "icon", Buffer.from([0xff, 0, 1]), "body", "x".repeat(2 << 20));
  await connection.set("report", "line\n".repeat(1 << 19));
  await connection.sadd(`long:${"é".repeat(4093)}x`, "member of a key of 8 KiB");
  await connection.set("sess:abc", '{"cart":[17,42]}', "EX", 7200);

  await connection.select(1);
  await connection.set("views:home", "<h1>Shop</h1>", "EX", 7200);
  await connection.quit();
}

main();
