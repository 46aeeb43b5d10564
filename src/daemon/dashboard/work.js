// Cron jobs, workers, tasks, singletons, locks and subscriptions. scripts/README.md describes the
// records. Users can write them, so any field can be missing or have another type.
import { attempt, list, listLast, query } from "./api.js";
import { h, svg, toText } from "./dom.js";
import {
  badge, command, details, form, formatBytes, formatDuration, formatTime, heading, keyed, link, mono,
  muted, note, nowrap, operands, panel, quote, table, tiles, time, toneOf, unlessFailed,
} from "./widgets.js";

const TASKS_SHOWN = 25;
const RUNS_SHOWN = 60;
const SCRIPTS = ["cron", "worker", "tasks"];

const prefixOf = (params, script) => params[script] || script;
const prefixFlag = (params, script) => (params[script] ? ["--prefix", params[script]] : []);
const fieldsOf = (item) => Object(item.value);
const commandLine = (argv) => (Array.isArray(argv) ? argv.map(toText).map(quote).join(" ") : null);
const countFailures = (job) =>
  ["failed", "timeout", "killed", "interrupted"].map((state) => job.counts?.[state])
    .filter(Number.isFinite).reduce((a, b) => a + b, 0);

// Shows how a process ended, and its output on request.
function describeResult({ reason, err, error, signal, code, output }) {
  const text = reason ?? err ?? error ??
    (signal ? `signal ${toText(signal)}` : Number.isFinite(code) ? `exit code ${code}` : null);
  return output ? details(text ?? "output", output) : text;
}

// Shows one page of records.
function recordTable(result, columns, toRows, empty) {
  return unlessFailed(result, (page) => [
    table(columns, toRows(page.items), empty),
    page.next && note(`Only the first ${page.items.length} records are shown.`),
  ]);
}

// A node that has failed or has no leader cannot record that its work has stopped.
function confirmState(state, node, { leader, statuses }) {
  const isConfirmed = leader && statuses.some((status) => status.id === node && status.ready);
  return state === "running" && !isConfirmed ? "unconfirmed" : state;
}

function stateOfJob(job, cluster) {
  const state = job.removed ? "removed" : job.running ? "running" : job.queued ? "queued" : "waiting";
  return confirmState(state, job.running?.node, cluster);
}

// ---- the list of all work ------------------------------------------------------------------------

function jobPanel(result, cluster, params) {
  const start = `${prefixOf(params, "cron")}/jobs/`.length;
  const toRow = (item) => {
    const [name, job] = [item.key.slice(start), fieldsOf(item)];
    return [
      link(name, "job", { name, cron: params.cron }), [badge(stateOfJob(job, cluster)), " ", job.running?.node],
      job.last && nowrap(badge(job.last.state), " ", formatTime(job.last.ended_ms)),
      time(job.next_ms), nowrap(mono(job.schedule), " · ", muted(job.tz)),
      time(job.succeeded_ms), formatDuration(job.duration_ms), job.counts?.ok ?? 0, countFailures(job),
    ];
  };
  const columns = "Job|State|Last run|Next run|Schedule|Last success|>Duration|>Succeeded|>Failed";
  return panel("Cron jobs", recordTable(result, columns, (items) => items.map(toRow), "There are no cron jobs."));
}

// Returns what the nodes report about each worker that they define or run; see scripts/worker/roster.lua.
function collectWorkers({ statuses }, prefix) {
  const workers = new Map();
  for (const app of statuses.flatMap((status) => status.apps)) {
    for (const entry of app.workers?.prefix === prefix ? app.workers.list : []) {
      workers.set(entry.name, { ...workers.get(entry.name), ...entry });
    }
  }
  return workers;
}

// A node that runs release 0.2 does not report its workers.
function stateOfWorker(worker, reported, cluster) {
  if (reported?.is_stopping) return "stopping";
  const isRemoved = !reported && !cluster.isStale && cluster.statuses.every((status) => "grace_ms" in status);
  const state = worker.state === "waiting" ? "restarting" : confirmState(worker.state, worker.node, cluster);
  if (isRemoved && state !== "unconfirmed") return "removed";
  return state === "running" && worker.is_queued ? "queued" : state;
}

function workerPanel(result, cluster, params) {
  const prefix = prefixOf(params, "worker");
  const reports = collectWorkers(cluster, prefix);
  const toRow = (item) => {
    const [name, worker] = [item.key.slice(`${prefix}/workers/`.length), fieldsOf(item)];
    return [
      name, badge(stateOfWorker(worker, reports.get(name), cluster)), worker.node,
      reports.get(name)?.placement, mono(commandLine(worker.argv)),
      time(worker.at_ms), describeResult(worker), worker.pid, worker.exits_total,
    ];
  };
  const columns = "Worker|State|Node|Placement|Command|Updated|Last exit|>PID|>Exits";
  return panel("Workers", recordTable(result, columns, (items) => items.map(toRow), "There are no workers."));
}

function taskPanel(result, cluster, params) {
  const idOf = (item) => item.key.replace(/^.*\/0*(?=.)/s, "");
  const toRow = (item) => {
    const task = fieldsOf(item);
    return keyed(item.key, [
      mono(idOf(item)), task.kind ?? mono(commandLine(task.argv)),
      badge(confirmState(task.state, task.node, cluster)), task.node,
      time(task.ended_ms), describeResult(task), task.attempt,
    ]);
  };
  const open = result.items?.find((item) => ["queued", "assigned", "running"].includes(fieldsOf(item).state));
  return panel("Tasks", recordTable(result, "ID|Task|State|Node|Ended|Result|>Attempt",
    (items) => items.map(toRow), "There are no tasks."), {
    aside: result.total > TASKS_SHOWN && muted(`latest ${TASKS_SHOWN} of ${result.total}`),
    commands: [
      open && command("Cancel a task", "tasks", "cancel", ...prefixFlag(params, "tasks"), ...operands(idOf(open))),
    ],
  });
}

function singletonPanel(cluster) {
  const all = cluster.statuses.flatMap((status) =>
    status.apps.flatMap((app) => app.singletons.map((entry) => ({ ...entry, node: status.id, app: app.app }))));
  const rows = [...new Set(all.map((entry) => entry.name))].sort().map((name) => {
    const candidates = all.filter((entry) => entry.name === name);
    const [latest] = [...candidates].sort((a, b) => (b.token ?? 0) - (a.token ?? 0));
    const isRunning = candidates.some((entry) => entry.state === "running");
    const others = candidates.filter((entry) => entry.state !== "running");
    return [
      name, link(latest.app, "app", { name: latest.app }),
      badge(isRunning ? "running" : latest.holder ? "unconfirmed" : "vacant"), latest.holder,
      others.map((entry) => `${entry.node} (${entry.state})`).join(", "), latest.token,
    ];
  });
  return panel("Singletons", table("Singleton|App|State|Holder|Other candidates|>Token", rows,
    cluster.isStale ? "The state of the singletons is unknown." : "There are no singletons."));
}

// The first ticket of a lock is its holder.
function lockRows(items) {
  const locks = new Map();
  for (const item of items) {
    const name = item.key.match(/^lock\/(.+)\/[0-9a-f]{16}$/s)?.[1];
    if (name) locks.set(name, [...(locks.get(name) ?? []), item]);
  }
  return [...locks].map(([name, [first, ...waiters]]) =>
    [link(name, "keys", { prefix: `lock/${name}/` }), toText(first.value ?? ""), first.created, waiters.length]);
}

function subscriptionPanel({ leader, contacted }) {
  const rows = (leader ?? contacted).subscriptions.map((s) => [
    s.name, mono(s.prefix), link(s.app, "app", { name: s.app }), s.lag, formatDuration(s.lag_ms),
    `${formatBytes(s.bytes)} of ${formatBytes(s.max_bytes)}`, s.dropped,
  ]);
  return panel("Subscriptions", table("Subscription|Prefix|App|>Lag|>Oldest change|>Backlog|>Dropped", rows,
    "There are no subscriptions."));
}

export const work = {
  tab: "Work",
  load: (params) => Promise.all([
    list(`${prefixOf(params, "cron")}/jobs/`),
    list(`${prefixOf(params, "worker")}/workers/`),
    listLast(`${prefixOf(params, "tasks")}/task/`, TASKS_SHOWN),
    list("lock/"),
  ].map(attempt)),
  render: ([jobs, workers, tasks, locks], cluster, params) => [
    heading("Work"),
    jobPanel(jobs, cluster, params),
    workerPanel(workers, cluster, params),
    taskPanel(tasks, cluster, params),
    singletonPanel(cluster),
    panel("Locks", recordTable(locks, "Lock|Holder|>Token|>Waiters", lockRows, "No locks are held.")),
    subscriptionPanel(cluster),
    h("details", {}, h("summary", {}, "Custom key prefixes"),
      form("work", "Apply", ...SCRIPTS.map((script) => [script, script, params[script]]))),
  ],
};

// ---- one cron job --------------------------------------------------------------------------------

// Draws one bar per run, oldest first.
function durationChart(runs) {
  const durationOf = (run) => (Number.isFinite(run.duration_ms) ? run.duration_ms : 0);
  const longestMs = Math.max(1, ...runs.map(durationOf));
  const step = 100 / RUNS_SHOWN;
  const bars = [...runs].reverse().map((run, i) => {
    const height = Math.max(5, (100 * durationOf(run)) / longestMs);
    const box = { x: `${i * step}%`, y: `${100 - height}%`, width: `${0.75 * step}%`, height: `${height}%` };
    return svg("rect", { ...box, rx: 2, class: toneOf(run.state) },
      svg("title", {}, formatTime(run.slot_ms), ": ", run.state, ", ", formatDuration(run.duration_ms)));
  });
  return h("div", { class: "bars" }, muted(`Duration, up to ${formatDuration(longestMs)}`),
    svg("svg", { role: "img", "aria-label": "Duration of the runs in the table below" }, bars));
}

function runList({ items }) {
  const runs = items.map(fieldsOf);
  return [
    runs.length > 0 && durationChart(runs),
    table("Slot|State|Node|Started|Result and output|>Attempt|>Duration", runs.map((run, i) => keyed(items[i].key, [
      time(run.slot_ms), badge(run.state), run.node, time(run.started_ms), describeResult(run), run.attempt,
      formatDuration(run.duration_ms),
    ])), "The job has not run yet."),
  ];
}

function jobSummary(item, cluster) {
  if (!item.version) return note("There is no such job.");
  const job = fieldsOf(item);
  return tiles(
    ["State", stateOfJob(job, cluster), job.running?.node],
    ["Next run", formatTime(job.next_ms), [job.schedule, " · ", job.tz]],
    ["Last run", job.last?.state, formatTime(job.last?.ended_ms), toneOf(job.last?.state)],
    ["Succeeded", job.counts?.ok ?? 0, `${countFailures(job)} failed`]);
}

export const job = {
  tab: "Work",
  load: (params) => Promise.all([
    query("kv", "get", { key: `${prefixOf(params, "cron")}/jobs/${params.name}` }),
    listLast(`${prefixOf(params, "cron")}/runs/${params.name}/`, RUNS_SHOWN),
  ].map(attempt)),
  render: ([item, runs], cluster, params) => [
    heading(link("Work", "work", { cron: params.cron }), params.name),
    unlessFailed(item, () => jobSummary(item, cluster)),
    panel("Runs", unlessFailed(runs, runList), {
      aside: command("Run now", "cron", "run", ...prefixFlag(params, "cron"), ...operands(params.name ?? "")),
    }),
  ],
};
