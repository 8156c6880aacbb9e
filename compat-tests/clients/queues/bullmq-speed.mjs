// For benches/versus --queues: adds JOBS jobs at one port and runs them at another, and prints the seconds that took.
// Usage: node bullmq-speed.mjs PRODUCER_PORT WORKER_PORT JOBS
import { Queue, Worker } from "bullmq";
import Redis from "ioredis";

const CONCURRENCY = 50;
const [producerPort, workerPort, jobs] = process.argv.slice(2).map(Number);
const options = (port) => ({ connection: new Redis({ host: "127.0.0.1", port, maxRetriesPerRequest: null }) });

function fail(error) {
  console.error(error);
  process.exit(1);
}

const name = `speed${process.pid}`;
const queue = new Queue(name, options(producerPort)).on("error", fail);
const worker = new Worker(name, async () => {}, { ...options(workerPort), concurrency: CONCURRENCY }).on("error", fail);
await Promise.all([queue.waitUntilReady(), worker.waitUntilReady()]);

const start = performance.now();
let [added, completed] = [0, 0];
worker.on("completed", () => {
  if (++completed < jobs) return;
  console.log((performance.now() - start) / 1000);
  process.exit(0);
});
await Promise.all(
  Array.from({ length: CONCURRENCY }, async () => {
    while (added < jobs) await queue.add("job", { number: added++ });
  }),
);
