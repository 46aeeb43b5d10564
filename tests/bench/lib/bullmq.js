// The BullMQ side of jobs.py.
//
//   node bullmq.js PORT work SLOTS    runs empty jobs until it is killed
//   node bullmq.js PORT drain COUNT   fills the paused queue, resumes it, and prints the seconds until it is empty
const { Queue, Worker } = require("bullmq");
const { setTimeout: sleep } = require("node:timers/promises");

const QUEUE = "bench", HISTORY = 1000, BATCH = 1000, POLL_MS = 10;
const [port, mode, number] = process.argv.slice(2);
const connection = { host: "127.0.0.1", port: Number(port) };

function work(concurrency) {
  new Worker(QUEUE, async () => {}, { connection, concurrency, removeOnComplete: { count: HISTORY } });
}

async function drain(count) {
  const queue = new Queue(QUEUE, { connection });
  await queue.pause();
  for (let left = count; left > 0; left -= BATCH) {
    await queue.addBulk(Array.from({ length: Math.min(left, BATCH) }, () => ({ name: "empty", data: {} })));
  }
  const start = performance.now();
  await queue.resume();
  while ((await queue.getJobCountByTypes("waiting", "active")) > 0) await sleep(POLL_MS);
  console.log((performance.now() - start) / 1000);
  await queue.close();
}

({ work, drain })[mode](Number(number));
