// For benches/growth: adds JOBS waiting jobs to a queue, or drains the queue if JOBS is omitted.
// Usage: node bullmq-drain.mjs PORT [JOBS]
import assert from "node:assert";
import { Queue } from "bullmq";
import Redis from "ioredis";

const JOBS_PER_REQUEST = 500;
const [port, jobs = 0] = process.argv.slice(2).map(Number);
const connection = new Redis({ host: "127.0.0.1", port, maxRetriesPerRequest: null });
const queue = new Queue("drain", { connection });

for (let added = 0; added < jobs; added += JOBS_PER_REQUEST) {
  const length = Math.min(JOBS_PER_REQUEST, jobs - added);
  await queue.addBulk(Array.from({ length }, (_, number) => ({ name: "job", data: { number } })));
}
if (jobs === 0) {
  await queue.drain();
  assert.equal(await queue.getJob("1"), undefined);
}
assert.equal(await queue.getWaitingCount(), jobs);
await queue.close();
connection.disconnect();
