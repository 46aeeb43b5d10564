// The timeline of leaders and singleton holders. A span is { node, from, to, reason } in Unix ms.
import { h, svg } from "./dom.js";
import { formatDuration, formatTime, note } from "./widgets.js";

const COLORS = 7;
const TICKS = 4;

// Returns the spans of the leader and of each singleton, by row title.
function collectRows(events, nowMs) {
  const rows = new Map([["Leader", []]]);
  for (const event of events) {
    if (event.source !== "leader" && event.source !== "singleton") continue;
    const title = event.source === "leader" ? "Leader" : `Singleton ${event.subject}`;
    if (!rows.has(title)) rows.set(title, []);
    const spans = rows.get(title);
    const [node] = event.nodes;
    const isStart = event.kind === "leader_elected" || event.kind === "singleton_acquired";
    const last = spans.at(-1);
    if (last?.isOpen && (isStart || last.node === node)) {
      last.to = event.time_ms;
      last.isOpen = false;
    }
    if (isStart) spans.push({ node, from: event.time_ms, to: nowMs, isOpen: true, reason: event.message });
  }
  return rows;
}

// Returns the periods in which most of the other members could not reach a node, as { node, from, to }. The
// reports of fewer members can mean that those were cut off themselves.
function collectOutages(events, membersCount, nowMs) {
  const outages = [];
  const states = new Map(); // By node, { reporters, outage }.
  for (const event of events) {
    if (event.kind === "node_started") {
      // A process neither resolves the problems of its predecessor, nor is it unreachable for them.
      states.get(event.subject)?.reporters.clear();
      for (const { reporters } of states.values()) reporters.delete(event.subject);
    } else if (event.code === "peer_unreachable") {
      if (!states.has(event.subject)) states.set(event.subject, { reporters: new Set() });
      const { reporters } = states.get(event.subject);
      for (const reporter of event.nodes) {
        if (event.kind === "problem") reporters.add(reporter);
        else reporters.delete(reporter);
      }
    }
    for (const [node, state] of states) {
      const isUnreachable = state.reporters.size > (membersCount - 1) / 2;
      if (isUnreachable && !state.outage) {
        state.outage = { node, from: event.time_ms, to: nowMs };
        outages.push(state.outage);
      } else if (!isUnreachable && state.outage) {
        state.outage.to = event.time_ms;
        state.outage = null;
      }
    }
  }
  return outages;
}

// Returns the parts of the spans in which their holders were unreachable.
function findGaps(spans, outages) {
  return spans
    .flatMap((span) => outages.filter(({ node }) => node === span.node).map(({ node, from, to }) =>
      ({ node, from: Math.max(from, span.from), to: Math.min(to, span.to) })))
    .filter(({ from, to }) => from < to);
}

// A holder that fails cannot record its own loss. Its span is drawn as uncertain until a successor appears.
function isConfirmed(title, span, cluster) {
  if (!span.isOpen) return true;
  if (title === "Leader") return cluster.leader?.id === span.node;
  const isHeld = ({ name, state }) => `Singleton ${name}` === title && ["starting", "running"].includes(state);
  return cluster.statuses.some((status) =>
    status.id === span.node && status.apps.some((app) => app.singletons.some(isHeld)));
}

/** Draws the period of `rangeMs` up to the present, or less if the history is shorter. */
export function timelineChart(events, cluster, rangeMs) {
  const nowMs = cluster.contacted.wall_ms;
  const rows = [...collectRows(events, nowMs)];
  const all = rows.flatMap(([, spans]) => spans);
  if (all.length === 0) return note("No leader has been elected yet.");
  const startMs = Math.max(nowMs - rangeMs, Math.min(nowMs - 1000, ...all.map((span) => span.from)));
  const percent = (ms) => 100 * Math.min(1, Math.max(0, (ms - startMs) / (nowMs - startMs)));
  const names = [...new Set([...cluster.nodes.map((node) => node.id), ...all.map((span) => span.node)])];

  const outages = collectOutages(events, cluster.nodes.length, nowMs);
  const isShown = (span) => span.to >= startMs;
  const place = ({ from, to }) => ({ x: `${percent(from)}%`, width: `${Math.max(0.2, percent(to) - percent(from))}%` });

  function drawGap(gap) {
    return svg("svg", { ...place(gap), class: "gap" },
      svg("title", {}, `${formatTime(gap.from)}: ${gap.node} was unreachable for ${formatDuration(gap.to - gap.from)}`),
      svg("rect", { width: "100%", height: "100%" }),
      svg("text", { x: 8, y: "50%" }, `${gap.node} unreachable`));
  }

  function drawSpan(title, span) {
    const isKnown = isConfirmed(title, span, cluster);
    const color = isKnown ? `node-${names.indexOf(span.node) % COLORS}` : "uncertain";
    return svg("svg", { ...place(span), class: color },
      svg("title", {}, `${formatTime(span.from)}: ${span.reason}`),
      svg("rect", { width: "100%", height: "100%", rx: 4 }),
      svg("text", { x: 8, y: "50%" }, span.node, !isKnown && " (last known)"));
  }

  return h("div", { class: "chart" },
    rows.map(([title, spans]) => [
      h("span", { title }, title),
      svg("svg", { role: "img", "aria-label": `${title}: ${spans.map((span) => span.node).join(", then ")}` },
        spans.filter(isShown).map((span) => drawSpan(title, span)),
        findGaps(spans, outages).filter(isShown).map(drawGap)),
    ]),
    h("div", { class: "axis" }, Array.from({ length: TICKS + 1 }, (_, i) =>
      h("span", {}, formatTime(startMs + (i * (nowMs - startMs)) / TICKS)))));
}
