// A BullMQ worker (without arguments) or producer (FIRST END STEP RATE) for compat-tests/queues.
// operations/journals.py describes the journal.
import assert from "node:assert/strict";
import { openSync, writeSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { Queue, QueueEvents, Worker } from "bullmq";
import Redis from "ioredis";

const { QUEUE_SERVER, QUEUE_SENTINELS, QUEUE_JOURNAL, QUEUE_FAULTS } = process.env;
const DELAY_MS = 2000;
const ADDS_IN_FLIGHT = 5;

const journal = openSync(QUEUE_JOURNAL, "a");
const record = (event, job = -1) => writeSync(journal, `${Date.now() / 1000} ${event} ${job}\n`);

function address(text) {
  const [host, port] = text.split(":");
  return { host, port: Number(port) };
}

const server = QUEUE_SENTINELS ? { name: "main", sentinels: QUEUE_SENTINELS.split(",").map(address) } : address(QUEUE_SERVER);
const connection = new Redis({ ...server, maxRetriesPerRequest: null });
connection.on("close", () => record("broken"));

function report(error) {
  console.error(new Date(), error.message);
  if (/NOQUORUM/.test(error.message)) record("noquorum");
  else if (/UNAVAILABLE|NOREPLICAS|BUSY|LOADING|READONLY/.test(error.message)) record("refused");
  else record("error");
}

async function work() {
  const perform = async ({ data: job, attemptsMade }) => {
    if (job % 20 === 2 && attemptsMade === 0) {
      record("failed", job);
      throw new Error("the first attempt fails on purpose");
    }
    record("ran", job);
    return 2 * job;
  };
  const worker = new Worker("jobs", perform, { connection });
  worker.on("completed", (job) => record("finished", job.data));
  worker.on("error", report);
  await worker.waitUntilReady();
  record("ready");
}

// The job's id makes it safe to repeat the request.
async function add(queue, job) {
  const options = { jobId: `job${job}`, attempts: 3, backoff: 1000, delay: job % 20 === 1 ? DELAY_MS : 0 };
  record("adding", job);
  for (;;) {
    try {
      const added = await queue.add("double", job, options);
      record("added", job);
      return added;
    } catch (error) {
      report(error);
      await sleep(200);
    }
  }
}

async function produce(first, end, step, rate) {
  const queue = new Queue("jobs", { connection }).on("error", report);
  const events = QUEUE_FAULTS ? null : new QueueEvents("jobs", { connection }).on("error", report).setMaxListeners(0);
  await events?.waitUntilReady();
  const start = Date.now();
  const added = [];
  let next = first;
  const addInTurn = async () => {
    while (next < end) {
      const job = next;
      next += step;
      const early = start + (1000 * job) / rate - Date.now();
      if (early > 0) await sleep(early);
      const handle = await add(queue, job);
      if (events) added.push(handle);
    }
  };
  await Promise.all(Array.from({ length: ADDS_IN_FLIGHT }, addInTurn));
  queue.setMaxListeners(0);
  await Promise.all(added.map(async (job) => assert.equal(await job.waitUntilFinished(events), 2 * job.data)));
  process.exit(0);
}

await (process.argv.length > 2 ? produce(...process.argv.slice(2).map(Number)) : work());
