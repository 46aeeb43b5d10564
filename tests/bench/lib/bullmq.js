// The BullMQ side of jobs.py.
//
//   node bullmq.js PORT work SLOTS    runs empty jobs until it is killed
//   node bullmq.js PORT drain COUNT   fills the paused queue, resumes it, and prints the seconds until it is empty
//   node bullmq.js PORT latency COUNT IDLE_SECONDS   prints the mean microseconds from submission to start
const { Queue, Worker } = require("bullmq");
const { setTimeout: sleep } = require("node:timers/promises");

const QUEUE = "bench", HISTORY = 1000, BATCH = 1000, POLL_MS = 10;
const [port, mode, ...numbers] = process.argv.slice(2);
const connection = { host: "127.0.0.1", port: Number(port) };

const now = () => Number(process.hrtime.bigint() / 1000n);

function work(concurrency) {
  const run = async (job) => (job.name === "clock" ? now() : undefined);
  new Worker(QUEUE, run, { connection, concurrency, removeOnComplete: { count: HISTORY } });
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

async function latency(count, idleSeconds) {
  const queue = new Queue(QUEUE, { connection });
  await queue.waitUntilReady();
  let total = 0;
  for (let i = 0; i < count; i++) {
    const submitted = now();
    let job = await queue.add("clock", {});
    while (!job.returnvalue) job = await sleep(idleSeconds * 1000).then(() => queue.getJob(job.id));
    total += job.returnvalue - submitted;
  }
  console.log(total / count);
  await queue.close();
}

({ work, drain, latency })[mode](...numbers.map(Number));
