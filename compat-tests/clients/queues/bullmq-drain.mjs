// For benches/growth: adds JOBS waiting jobs to a queue, or drains the queue if JOBS is omitted.
// Usage: node bullmq-drain.mjs PORT [JOBS]
import assert from "node:assert";
import { Queue } from "bullmq";
import Redis from "ioredis";

const JOBS_PER_REQUEST = 500;
const [port, jobs = 0] = process.argv.slice(2).map(Number);
const connection = new Redis({ host: "127.0.0.1", port, maxRetriesPerRequest: null });
const queue = new Queue("drain", { connection });

if (jobs > 0) {
  // Only the drain is measured, and copying a job is much faster than adding one.
  const { id } = await queue.add("job", { text: "data" });
  const fields = await connection.hgetall(queue.toKey(id));
  for (let added = 1; added < jobs; added += JOBS_PER_REQUEST) {
    const ids = Array.from({ length: Math.min(JOBS_PER_REQUEST, jobs - added) }, (_, at) => added + at + 1);
    await connection.pipeline(ids.map((copy) => ["hset", queue.toKey(copy), fields])).exec();
    await connection.lpush(queue.toKey("wait"), ids);
  }
  assert.ok((await connection.dbsize()) > jobs);
} else {
  await queue.drain();
  assert.deepEqual(await Promise.all(["1", "2"].map((id) => queue.getJob(id))), [undefined, undefined]);
}
assert.equal(await queue.getWaitingCount(), jobs);
await queue.close();
connection.disconnect();
