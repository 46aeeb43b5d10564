// Tasks: the panel of their kinds in the Work tab, and the list of a queue's tasks.
import { attempt, failed, listJobs, listKinds, queryJobs } from "./api.js";
import { h } from "./dom.js";
import { orUnknown, recordGaps } from "./gaps.js";
import { commandLine, confirmState, describeResult, prefixFlag, prefixOf } from "./records.js";
import {
  badge, command, form, formatDuration, heading, keyed, link, mono, muted, nowrap, operands, pager, panel,
  table, time, unlessFailed,
} from "./widgets.js";

const TASKS_SHOWN = 25;
const STATES = ["queued", "running", "done", "failed", "canceled"];
const NO_KIND = "(none)";

function kindRow({ name, kind, oldest_ms: oldestMs }, params) {
  const linkTo = (text, state) => link(text, "tasks", { tasks: params.tasks, kind: name, state });
  const count = (state) => kind[state] && linkTo(kind[state], state);
  return keyed(name, [
    nowrap(linkTo(name), " ", kind.is_removed && badge("removed"),
      kind.pause && [badge("paused"), muted(" by ", kind.pause.user)], " ",
      kind.hold && [badge("held"), muted(" until ", time(kind.hold.until_ms))]),
    kind.failed > 0 && kind.last_failed ? describeResult(kind.last_failed) : null,
    count("queued"), kind.delayed ?? 0, formatDuration(Math.max(0, Date.now() - oldestMs)), count("running"),
    kind.counts.ok ?? 0, count("failed"), kind.evicted ?? 0,
  ]);
}

/** Resolves to the argument of kindPanel(). */
export async function loadKinds(requested) {
  const queues = await listQueues(requested);
  const params = withQueue(requested, queues);
  return { queues, params, kinds: await attempt(listKinds(prefixOf(params, "tasks"))) };
}

export function kindPanel({ queues, params, kinds }, cluster) {
  const isUsed = ({ name, kind }) =>
    name !== NO_KIND || kind.queued + kind.running > 0 || Object.keys(kind.counts).length > 0;
  const columns = "Kind|Last failure|>Queued|>Delayed|>Oldest|>Running|>Succeeded|>Failed|>Evicted";
  return panel("Tasks", unlessFailed(kinds, (rows) =>
    table(columns, rows.filter(isUsed).map((row) => kindRow(row, params)),
      orUnknown("There are no tasks.", recordGaps(cluster)))), {
    aside: h("div", { class: "links" },
      queues.length > 1 && [muted("Queue"), queueLinks(queues, "work", params), muted("|")],
      queues.length > 0 && link("List tasks", "tasks", { tasks: params.tasks })),
  });
}

/** Resolves to the names of the task queues. A user who may not list them can still open one. */
async function listQueues(params) {
  const rows = await attempt(listJobs("summary", { all: true }));
  const names = failed(rows) ? [] : rows.filter((row) => !row.is_serial).map((row) => row.queue);
  return [...new Set([...names, params.tasks].filter(Boolean))].sort();
}

/** Returns the parameters with a queue that exists, if the user has not chosen one. */
const withQueue = (params, queues) =>
  (params.tasks || queues.includes("tasks") ? params : { ...params, tasks: queues[0] });

// An ID is a log index in hexadecimal without padding, so the order of the state is not that of age.
function newestFirst(a, b) {
  if (a.length !== b.length) return b.length - a.length;
  if (a === b) return 0;
  return a < b ? 1 : -1;
}

// Resolves to { runs, first, total, previous, next }. `first` is the number of matches on earlier pages.
// `previous` and `next` are the values of `after` for the adjacent pages.
async function loadTasks(queue, { kind, state, id, after }) {
  const all = id ? [id.trim()] : (await listJobs("ids", { queue, kind, state })).sort(newestFirst);
  const rest = after ? all.filter((other) => newestFirst(after, other) < 0) : all;
  const shown = rest.slice(0, TASKS_SHOWN);
  const runs = await Promise.all(shown.map((other) => queryJobs("run", { queue, id: other })));
  const first = all.length - rest.length;
  return {
    runs: runs.filter((run) => run.id), // A task may have been evicted since the listing.
    first, total: all.length, previous: all[first - TASKS_SHOWN - 1], next: rest.length > TASKS_SHOWN && shown.at(-1),
  };
}

const queueLinks = (queues, view, params) => queues.map((queue) => (queue === prefixOf(params, "tasks")
  ? h("strong", {}, queue) : link(queue, view, { cron: params.cron, tasks: queue })));

function filters({ queues, kinds }, params) {
  const kindNames = failed(kinds) ? [] : kinds.map(({ name }) => name);
  return h("div", { class: "filters" },
    h("div", { class: "links" }, muted("Queue"), queueLinks(queues, "tasks", params)),
    form("tasks", "Find", ["tasks", null, params.tasks], ["kind", "Kind", params.kind, kindNames],
      ["state", "State", params.state, STATES], ["id", "ID", params.id ?? ""]));
}

function taskPager({ runs, first, total, previous, next }, params) {
  const position = runs?.length > 0 && `${first + 1}–${first + runs.length} of ${total.toLocaleString("en-US")}`;
  return pager(position, "tasks",
    ["Newest", params.after && { ...params, after: null }],
    ["Previous page", params.after && { ...params, after: previous }],
    ["Next page", next && { ...params, after: next }]);
}

const linkToTask = (id, params) => link(mono(id), "task", { tasks: params.tasks, id });

/** Shows why a queued task waits, if it or another task has asked for that, or else its latest result. */
export function describeProgress(task, params) {
  const { reason, id, until_ms: untilMs } = task.waits_for ?? {};
  const other = id ? ["task ", linkToTask(id, params)] : "another task";
  if (reason === "hold") return muted("held by ", other, " until ", time(untilMs));
  if (reason) return muted("waits for ", other);
  if (task.outcome !== "postponed") return describeResult(task);
  return muted("postponed", task.due_ms && [" until ", time(task.due_ms)]);
}

function taskPanel(result, cluster, params) {
  const toRow = (task) => keyed(task.id, [
    linkToTask(task.id, params),
    [task.argv ? mono(commandLine(task.argv)) : task.kind, task.concurrency_key && muted(" key ", task.concurrency_key)],
    badge(confirmState(task.state, task.node, cluster)), task.node, time(task.submitted_ms),
    time(task.ended_ms), describeProgress(task, params), task.attempt,
  ]);
  const suggest = (label, action, ...states) => {
    const task = result.runs?.find(({ state }) => states.includes(state));
    return task && command(label, "tasks", action, ...prefixFlag(params, "tasks"), ...operands(task.id));
  };
  return panel("Tasks", unlessFailed(result, ({ runs }) =>
    table("ID|Task|State|Node|Submitted|Ended|Result|>Attempt", runs.map(toRow),
      orUnknown("No task matches.", recordGaps(cluster)))), {
    aside: taskPager(result, params),
    commands: [suggest("Cancel a task", "cancel", "queued", "running"), suggest("Retry a task", "retry", "failed")],
  });
}

export const tasks = {
  tab: "Work",
  async load(requested) {
    const { params, ...choices } = await loadKinds(requested);
    return { params, ...choices, result: await attempt(loadTasks(prefixOf(params, "tasks"), params)) };
  },
  render: ({ result, params, ...choices }, cluster) => [
    heading(link("Work", "work", { tasks: params.tasks }), "Tasks"),
    filters(choices, params),
    taskPanel(result, cluster, params),
  ],
};
