// Does the work of writer.py with the library that its argument names: ioredis or node-redis.
import { setTimeout as sleep } from "node:timers/promises";

const PAUSE_MS = 20;
const library = process.argv[2];
const sentinels = process.env.QUEUE_SENTINELS.split(",").map((address) => {
  const [host, port] = address.split(":");
  return { host, port: Number(port) };
});
const report = (error) => console.error(Date.now() / 1000, error.message);

async function connect() {
  if (library === "ioredis") {
    const { Redis } = await import("ioredis");
    return new Redis({ name: "main", sentinels, failoverDetector: true }).on("error", report);
  }
  const { createSentinel } = await import("redis");
  return createSentinel({ name: "main", sentinelRootNodes: sentinels }).on("error", report).connect();
}

const client = await connect();
for (let number = 0; ; number++) {
  await client.set(`${library}:${number}`, `${number}`).then(() => console.log(`${Date.now() / 1000} ${number}`), report);
  await sleep(PAUSE_MS);
}
