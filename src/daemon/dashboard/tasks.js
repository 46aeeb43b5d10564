// Tasks: the panel of their kinds in the Work tab, and the view of one kind.
import { attempt, queryJobs } from "./api.js";
import { commandLine, confirmState, describeResult, prefixFlag, prefixOf } from "./records.js";
import {
  badge, command, formatDuration, heading, keyed, link, mono, muted, nowrap, operands, panel, table, time,
  unlessFailed,
} from "./widgets.js";

const TASKS_SHOWN = 25;
const PAGES_SEARCHED = 5; // Limits the cost of a refresh if few tasks of a long queue match.
const NO_KIND = "(none)";

function kindRow({ name, kind, oldest_ms: oldestMs }, params) {
  const linkTo = (text, state) => link(text, "tasks", { tasks: params.tasks, kind: name, state });
  const count = (state) => kind[state] && linkTo(kind[state], state);
  return keyed(name, [
    nowrap(linkTo(name), " ", kind.is_removed && badge("removed"),
      kind.pause && [badge("paused"), muted(" by ", kind.pause.user)]),
    kind.failed > 0 && kind.last_failed ? describeResult(kind.last_failed) : null,
    count("queued"), kind.delayed ?? 0, formatDuration(Math.max(0, Date.now() - oldestMs)), count("running"),
    kind.counts.ok ?? 0, count("failed"), kind.evicted ?? 0,
  ]);
}

export function kindPanel(result, params) {
  const isUsed = ({ name, kind }) =>
    name !== NO_KIND || kind.queued + kind.running > 0 || Object.keys(kind.counts).length > 0;
  const columns = "Kind|Last failure|>Queued|>Delayed|>Oldest|>Running|>Succeeded|>Failed|>Evicted";
  return panel("Tasks", unlessFailed(result, (rows) =>
    table(columns, rows.filter(isUsed).map((row) => kindRow(row, params)), "There are no tasks.")));
}

// Resolves to { runs, next }, in order of ID.
async function loadTasks(params) {
  const args = { queue: prefixOf(params, "tasks"), kind: params.kind, state: params.state };
  const runs = [];
  let page = { next: params.after };
  for (let pages = 0; pages === 0 || (page.next && pages < PAGES_SEARCHED); pages++) {
    page = await queryJobs("runs", { ...args, after: page.next });
    runs.push(...(page.runs ?? []));
    if (runs.length > TASKS_SHOWN) return { runs: runs.slice(0, TASKS_SHOWN), next: runs[TASKS_SHOWN - 1].id };
  }
  return { runs, next: page.next };
}

function taskPanel(result, cluster, params) {
  const toRow = (task) => keyed(task.id, [
    mono(task.id), task.argv ? mono(commandLine(task.argv)) : task.kind,
    badge(confirmState(task.state, task.node, cluster)), task.node, time(task.submitted_ms),
    time(task.ended_ms), describeResult(task), task.attempt,
  ]);
  const suggest = (label, action, ...states) => {
    const task = result.runs?.find(({ state }) => states.includes(state));
    return task && command(label, "tasks", action, ...prefixFlag(params, "tasks"), ...operands(task.id));
  };
  return panel("Tasks", unlessFailed(result, ({ runs, next }) =>
    table("ID|Task|State|Node|Submitted|Ended|Result|>Attempt", runs.map(toRow),
      next ? "No task in this part of the queue matches." : "No task matches.")), {
    aside: result.next && link("Next page", "tasks", { ...params, after: result.next }),
    commands: [suggest("Cancel a task", "cancel", "queued", "running"), suggest("Retry a task", "retry", "failed")],
  });
}

export const tasks = {
  tab: "Work",
  load: (params) => attempt(loadTasks(params)),
  render: (result, cluster, params) => [
    heading(link("Work", "work", { tasks: params.tasks }), ...[params.kind, params.state].filter(Boolean)),
    taskPanel(result, cluster, params),
  ],
};
