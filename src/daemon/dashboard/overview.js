// The overview: health, nodes and recent history.
import { attempt, failed, lacksLeader, list, listEvents, listJobs } from "./api.js";
import { timelineChart } from "./chart.js";
import { h } from "./dom.js";
import { eventTable } from "./events.js";
import { gapNote, healthGaps, memberGaps } from "./gaps.js";
import {
  badge, command, formatBytes, formatDuration, hrefOf, link, mono, NONE, note, nowrap, panel, plural, table,
  tiles, time, unlessFailed,
} from "./widgets.js";

const RECENT_EVENTS = 6;
const PROBLEMS_SHOWN = 20;
const CONTROL_PREFIX = "mk.control/"; // as in lua/moonkeeper/util/control_keys.lua
const SEVERITIES = ["critical", "error", "warning"];
const RANGES = new Map([["15m", 900e3], ["1h", 3600e3], ["24h", 86400e3], ["all", Infinity]]);

// Adds a node's report to a map of { text, nodes, varies }. Each node has its own durations, backlogs and
// error counts, so these numbers do not make a different cause.
function addCause(causes, node, { severity, cause: text }) {
  const key = `${severity} ${text.replace(/ [\d.]+ m?s\b|\d+ entries|total errors: \d+/g, " N")}`;
  if (!causes.has(key)) causes.set(key, { text, nodes: [], varies: false });
  const cause = causes.get(key);
  if (!cause.nodes.includes(node)) cause.nodes.push(node);
  if (cause.text !== text) cause.varies = true;
}

// Returns { problem, causes } for each distinct problem, most severe first. The rule is that of
// lua/moonkeeper/cli/problems.lua.
function groupProblems(cluster) {
  const rank = (problem) => SEVERITIES.indexOf(problem.severity);
  const groups = new Map();
  for (const status of cluster.statuses) {
    for (const problem of status.problems) {
      const identity = [problem.code, problem.subject || problem.cause, problem.remedy].join("\n");
      if (!groups.has(identity)) groups.set(identity, { problem, causes: new Map() });
      const group = groups.get(identity);
      if (rank(problem) < rank(group.problem)) group.problem = problem;
      addCause(group.causes, status.id, problem);
    }
  }
  return [...groups.values()].sort((a, b) => rank(a.problem) - rank(b.problem));
}

function describeHealth(cluster, groups) {
  if (cluster.isStale) return ["Unknown", "no current data"];
  const count = plural(groups.length, "problem");
  if (cluster.statuses.every(lacksLeader)) {
    const witnesses = cluster.statuses.map(({ id }) => id).join(", ");
    return ["Unavailable", memberGaps(cluster).length > 0 ? `as seen by ${witnesses}` : count, "bad"];
  }
  const hasFailure = groups.some((group) => group.problem.severity !== "warning");
  if (hasFailure || memberGaps(cluster).length > 0) return ["Degraded", count, "bad"];
  if (groups.length > 0) return ["Warning", count, "warn"];
  const [gap] = healthGaps(cluster);
  return gap ? ["Unknown", gap] : ["Healthy", "no problems", "good"];
}

// The nodes that do not answer may have a leader of their own.
function describeLeader(cluster) {
  if (cluster.leader) return [cluster.leader.id, `term ${cluster.leader.term}`];
  const follower = cluster.statuses.find((status) => !lacksLeader(status));
  if (follower) return [follower.leader, `according to ${follower.id}`];
  return [memberGaps(cluster).length > 0 ? "Unknown" : "None"];
}

function summary(cluster, groups) {
  const { contacted, nodes, statuses, isStale } = cluster;
  const { quota } = contacted.state;
  return tiles(
    ["Health", ...describeHealth(cluster, groups)],
    ["Leader", ...describeLeader(cluster)],
    ["Nodes reachable", isStale ? "Unknown" : `${statuses.length} of ${nodes.length}`, `quorum is ${contacted.quorum}`],
    contacted.last_applied === 0
      ? ["State", "Unknown", `${contacted.id} has no state yet`]
      : ["State", formatBytes(quota.used_bytes), `of ${formatBytes(quota.limit_bytes)}`]);
}

// The subject of an app's problem is APP or APP/KEY. The key of a cron job begins with its name, and the
// other keys of the job engine contain QUEUE/KIND. `kinds` has the rows of the query "summary".
function linkToSubject({ subject }, cluster, kinds) {
  const [name, ...key] = subject.split("/");
  const app = cluster.statuses.flatMap((status) => status.apps).find((entry) => entry.app === name);
  if (!app) return null;
  const row = kinds.find(({ queue, kind }) =>
    (queue === app.cron?.prefix && kind === key[0]) || `/${key.join("/")}/`.includes(`/${queue}/${kind}/`));
  if (!row) return link(`app ${name}`, "app", { name });
  const { queue, kind, hold } = row;
  if (row.is_serial) return link(`job ${kind}`, "job", { name: kind, cron: queue !== "cron" && queue });
  const tasks = queue !== "tasks" && queue;
  if (key[0] === "held" && hold) return link(`task ${hold.id}`, "task", { tasks, id: hold.id });
  return link(`tasks of kind ${kind}`, "tasks", { tasks, kind, state: key[0] === "failed" && "failed" });
}

function causeLine({ text, nodes, varies }) {
  const origin = varies ? ` (as seen by ${nodes[0]})` : "";
  return h("div", {}, h("strong", {}, `${nodes.join(", ")}: ${text}${origin}`));
}

function problemList(groups, cluster, kinds) {
  const shown = h("ul", { class: "problems" }, groups.slice(0, PROBLEMS_SHOWN).map(({ problem, causes }) =>
    h("li", {}, badge(problem.severity), h("div", {},
      [...causes.values()].map(causeLine),
      h("p", {}, problem.remedy),
      h("p", { class: "muted links" }, mono(problem.code), linkToSubject(problem, cluster, kinds))))));
  const hidden = groups.length - PROBLEMS_SHOWN;
  return [shown, hidden > 0 && note(`There are ${hidden} more. To list them, run moonkeeper status.`)];
}

// Lists draining nodes, paused jobs and the like.
function operatorPanel(controls, kinds) {
  const items = failed(controls) ? [] : controls.items.filter((item) => item.value?.state);
  const rows = items.map(({ key, value }) =>
    [value.subject ?? key.slice(CONTROL_PREFIX.length), badge(value.state), value.user, time(value.at_ms)]);
  for (const { queue, kind, pause } of failed(kinds) ? [] : kinds) {
    if (pause) rows.push([`${queue}/${kind}`, badge("paused"), pause.user, time(pause.at_ms)]);
  }
  const error = [controls, kinds].find(failed);
  return (rows.length > 0 || controls.next || error) && panel("Set by operators", [
    rows.length > 0 && table("Subject|State|User|Since", rows),
    error && unlessFailed(error),
    controls.next && note("There may be more. To list them, run moonkeeper status."),
  ]);
}

function nodeRow({ id, client, status }, { leader, isStale }) {
  const name = h("strong", { class: "nowrap" }, id);
  const address = nowrap(mono(client || NONE));
  if (!status) return [name, badge(isStale ? "unknown" : "unreachable"), address, ...Array(6).fill(null)];
  const peer = leader?.peers.find((other) => other.id === id);
  return [
    name, badge(status.role), address, status.version, status.term, status.commit_index, peer?.lag,
    peer?.rtt_us && `${(peer.rtt_us / 1000).toFixed(2)} ms`, formatDuration(status.uptime_ms),
  ];
}

function nodePanel(cluster) {
  const target = cluster.leader && cluster.statuses.find((status) => status.role === "follower" && status.ready);
  const rows = cluster.nodes.map((node) => nodeRow(node, cluster));
  return panel("Nodes", table("Node|Role|Address|Version|>Term|>Commit|>Lag|>Round trip|>Uptime", rows), {
    commands: [target && command("Transfer leadership", "transfer", target.id)],
  });
}

function rangeSelector(selected) {
  return h("nav", { class: "ranges", "aria-label": "Time range" }, [...RANGES.keys()].map((range) =>
    h("a", { href: hrefOf("overview", { range }), "aria-current": range === selected && "true" }, range)));
}

export const overview = {
  tab: "Overview",
  load(_, { statuses }) {
    // Idle kinds can be numerous, and are needed only to find the subjects of problems.
    const all = statuses.some((status) => status.problems.some(({ subject }) => subject.includes("/")));
    return Promise.all([listEvents(), list(CONTROL_PREFIX), listJobs("summary", { all })].map(attempt));
  },
  render([history, controls, kinds], cluster, params) {
    const groups = groupProblems(cluster);
    const range = RANGES.has(params.range) ? params.range : "1h";
    return [
      h("h1", { class: "hidden" }, "Overview"),
      summary(cluster, groups),
      h("div", {}, groups.length > 0 && panel("Problems",
        [problemList(groups, cluster, failed(kinds) ? [] : kinds), gapNote(memberGaps(cluster))])),
      h("div", {}, operatorPanel(controls, kinds)),
      panel("Timeline", unlessFailed(history, (events) => timelineChart(events, cluster, RANGES.get(range))),
        { aside: rangeSelector(range) }),
      nodePanel(cluster),
      panel("Recent events", unlessFailed(history, (events) => eventTable(events.slice(-RECENT_EVENTS), cluster)),
        { aside: link("All events", "events") }),
    ];
  },
};
