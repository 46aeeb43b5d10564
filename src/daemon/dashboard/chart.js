// Draws the timeline of leaders and singleton holders.
import { h, svg } from "./dom.js";
import { collectRows } from "./spans.js";
import { formatDuration, formatTime, note } from "./widgets.js";

const COLORS = 7;
const TICKS = 4;

// A holder that fails cannot record its own loss. Its span is drawn as uncertain until a successor appears.
function isConfirmed(singleton, span, cluster) {
  if (!span.isOpen) return !span.isEndUnknown;
  if (singleton === undefined) return cluster.leader?.id === span.node;
  const isHeld = ({ name, state }) => name === singleton && ["starting", "running"].includes(state);
  return cluster.statuses.some((status) =>
    status.id === span.node && status.apps.some((app) => app.singletons.some(isHeld)));
}

/** Draws the period of `rangeMs` up to the present, or less if the history is shorter. */
export function timelineChart(events, cluster, rangeMs) {
  const nowMs = cluster.contacted.wall_ms;
  const rows = collectRows(events, nowMs);
  const all = rows.flatMap(({ spans }) => spans);
  if (all.length === 0) return note(`The history on ${cluster.contacted.id} has no election.`);
  const startMs = Math.max(nowMs - rangeMs, Math.min(nowMs - 1000, ...all.map((span) => span.from)));
  const percent = (ms) => 100 * Math.min(1, Math.max(0, (ms - startMs) / (nowMs - startMs)));
  const names = [...new Set([...cluster.nodes.map((node) => node.id), ...all.map((span) => span.node)])];

  function drawBar({ from, to }, style, label, explanation) {
    const width = Math.max(0.2, percent(to) - percent(from));
    return to >= startMs && svg("svg", { x: `${percent(from)}%`, width: `${width}%`, class: style },
      svg("title", {}, `${formatTime(from)}: ${explanation}`),
      svg("rect", { width: "100%", height: "100%", rx: 4 }),
      svg("text", { x: 8, y: "50%" }, label));
  }

  const drawGap = (gap) => drawBar(gap, "gap", `${gap.node} unreachable`,
    `${gap.node} was unreachable for ${formatDuration(gap.to - gap.from)}`);

  const drawMerged = (period) => drawBar(period, "merged", `${period.count} merged events`,
    `the work kept failing for ${formatDuration(period.to - period.from)}, and the history has merged its moves`);

  function drawSpan(singleton, span) {
    if (!isConfirmed(singleton, span, cluster)) {
      return drawBar(span, "uncertain", `${span.node} (last known)`, span.reason);
    }
    return drawBar(span, `node-${names.indexOf(span.node) % COLORS}`, span.node, span.reason);
  }

  function drawRow({ singleton, spans, gaps, merged }) {
    const title = singleton === undefined ? "Leader" : `Singleton ${singleton}`;
    return [
      h("span", { title }, title),
      svg("svg", { role: "img", "aria-label": `${title}: ${spans.map((span) => span.node).join(", then ")}` },
        spans.map((span) => drawSpan(singleton, span)), gaps.map(drawGap), merged.map(drawMerged)),
    ];
  }

  return h("div", { class: "chart" },
    rows.map(drawRow),
    h("div", { class: "axis" }, Array.from({ length: TICKS + 1 }, (_, i) =>
      h("span", {}, formatTime(startMs + (i * (nowMs - startMs)) / TICKS)))));
}
