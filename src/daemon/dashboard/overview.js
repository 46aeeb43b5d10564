// The overview: health, nodes and recent history.
import { attempt, failed, list, listEvents, listJobs } from "./api.js";
import { timelineChart } from "./chart.js";
import { h } from "./dom.js";
import { eventTable } from "./events.js";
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
  if (cluster.isStale) return ["Unknown", "no node is reachable"];
  const count = plural(groups.length, "problem");
  if (!cluster.leader) return ["Unavailable", count, "bad"];
  const hasFailure = groups.some((group) => group.problem.severity !== "warning");
  if (hasFailure || cluster.statuses.length < cluster.nodes.length) return ["Degraded", count, "bad"];
  return groups.length > 0 ? ["Warning", count, "warn"] : ["Healthy", "no problems", "good"];
}

function summary(cluster, groups) {
  const { contacted, leader, nodes, statuses, isStale } = cluster;
  const { quota } = contacted.state;
  return tiles(
    ["Health", ...describeHealth(cluster, groups)],
    ["Leader", leader?.id ?? (isStale ? "Unknown" : "None"), leader && `term ${leader.term}`],
    ["Nodes reachable", `${statuses.length} of ${nodes.length}`, `quorum is ${contacted.quorum}`],
    ["State", formatBytes(quota.used_bytes), `of ${formatBytes(quota.limit_bytes)}`]);
}

function causeLine({ text, nodes, varies }) {
  const origin = varies ? ` (as seen by ${nodes[0]})` : "";
  return h("div", {}, h("strong", {}, `${nodes.join(", ")}: ${text}${origin}`));
}

function problemList(groups) {
  const shown = h("ul", { class: "problems" }, groups.slice(0, PROBLEMS_SHOWN).map(({ problem, causes }) =>
    h("li", {}, badge(problem.severity), h("div", {},
      [...causes.values()].map(causeLine),
      h("p", {}, problem.remedy),
      h("p", { class: "muted" }, mono(problem.code))))));
  const hidden = groups.length - PROBLEMS_SHOWN;
  return [shown, hidden > 0 && note(`There are ${hidden} more. To list them, run moonkeeper status.`)];
}

// Lists draining nodes, paused jobs and the like. Omits the records that the user may not read.
function operatorPanel(controls, kinds) {
  const items = failed(controls) ? [] : controls.items.filter((item) => item.value?.state);
  const rows = items.map(({ key, value }) =>
    [value.subject ?? key.slice(CONTROL_PREFIX.length), badge(value.state), value.user, time(value.at_ms)]);
  for (const { queue, kind, pause } of failed(kinds) ? [] : kinds) {
    if (pause) rows.push([`${queue}/${kind}`, badge("paused"), pause.user, time(pause.at_ms)]);
  }
  return (rows.length > 0 || controls.next) && panel("Set by operators", [
    table("Subject|State|User|Since", rows),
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
  load: () => Promise.all([listEvents(), list(CONTROL_PREFIX), listJobs("summary")].map(attempt)),
  render([history, controls, kinds], cluster, params) {
    const groups = groupProblems(cluster);
    const range = RANGES.has(params.range) ? params.range : "1h";
    return [
      h("h1", { class: "hidden" }, "Overview"),
      summary(cluster, groups),
      h("div", {}, groups.length > 0 && panel("Problems", problemList(groups))),
      h("div", {}, operatorPanel(controls, kinds)),
      panel("Timeline", unlessFailed(history, (events) => timelineChart(events, cluster, RANGES.get(range))),
        { aside: rangeSelector(range) }),
      nodePanel(cluster),
      panel("Recent events", unlessFailed(history, (events) => eventTable(events.slice(-RECENT_EVENTS))),
        { aside: link("All events", "events") }),
    ];
  },
};
