// Stores large and unusual values at the Redis URL in the first argument. The second is the length of each collection.
const Redis = require("ioredis");

async function main() {
  const redis = new Redis(process.argv[2]);
  const length = Number(process.argv[3]);

  for (let start = 0; start < length; start += 10_000) {
    const numbers = Array.from({ length: Math.min(10_000, length - start) }, (_, i) => start + i);
    await redis.rpush("list", numbers.map((n) => `item ${n}`));
    await redis.sadd("set", numbers.map((n) => `item ${n}`));
    await redis.hset("hash", numbers.flatMap((n) => [`item ${n}`, n]));
    await redis.zadd("zset", numbers.flatMap((n) => [n, `item ${n}`]));
    await redis.pipeline(numbers.map((n) => ["xadd", "stream", `${n + 1}-0`, "item", n])).exec();
  }

  await redis.hset("odd", Buffer.from("a\xff", "latin1"), `<img src=x>"'\u202e\x1b${"x".repeat(2 << 20)}the end`);
  await redis.setbit("bitmap", 7, 1);
  await redis.setbit("bitmap", 8 * 4100 + 1, 1);
  for (const name of ["report", `-it's  "$HOME" <b>`, "line\nbreak\\", Buffer.from([0xff])]) {
    await redis.set(name, `${"line\n".repeat(1 << 19)}the end`);
  }

  await redis.select(3);
  await redis.set("report", `${"line\n".repeat(1 << 19)}the end`);
  await redis.quit();
}

main();
