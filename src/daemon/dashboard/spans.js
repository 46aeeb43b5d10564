// Derives from the event history who was the leader, and who held each singleton.
// A period is { from, to } in Unix ms.

const overlap = (a, b) => a.from < b.to && b.from < a.to;

// Returns the periods in order, after joining those that overlap with combine(earlier, later).
function unite(periods, combine = () => {}) {
  const united = [];
  for (const period of [...periods].sort((a, b) => a.from - b.from)) {
    const last = united.at(-1);
    if (last && period.from <= last.to) {
      last.to = Math.max(last.to, period.to);
      combine(last, period);
    } else {
      united.push({ ...period });
    }
  }
  return united;
}

// Returns the parts of a span that lie outside of a period.
function subtract(span, period) {
  if (!overlap(span, period)) return [span];
  return [{ ...span, to: period.from, isOpen: false }, { ...span, from: period.to }]
    .filter(({ from, to }) => from < to);
}

// Returns the periods { reporter, node, from, to } in which one node could not reach another.
function collectReports(events, nowMs) {
  const reports = [];
  let open = [];
  function close(timeMs, matches) {
    for (const report of open.filter(matches)) report.to = timeMs;
    open = open.filter((report) => !matches(report));
  }
  for (const { kind, code, subject, nodes, time_ms: timeMs } of events) {
    if (kind === "node_started") {
      // A process neither resolves the problems of its predecessor, nor is it unreachable for them.
      close(timeMs, ({ reporter, node }) => reporter === subject || node === subject);
    } else if (code === "peer_unreachable") {
      close(timeMs, ({ reporter, node }) => node === subject && nodes.includes(reporter));
      if (kind !== "problem") continue;
      const added = nodes.map((reporter) => ({ reporter, node: subject, from: timeMs, to: nowMs }));
      reports.push(...added);
      open.push(...added);
    }
  }
  return reports;
}

// Returns the periods { node, from, to } in which a node was unreachable. A reporter may have been cut off
// itself, so it is believed only if fewer nodes have missed it than the node that it reports.
function collectOutages(events, nowMs) {
  const reports = collectReports(events, nowMs);
  const countReporters = (node, period) =>
    new Set(reports.filter((other) => other.node === node && overlap(other, period)).map((r) => r.reporter)).size;
  return reports.filter((report) => countReporters(report.reporter, report) < countReporters(report.node, report));
}

// Returns the parts of a span in which its holder was unreachable.
function findGaps(span, outages) {
  return unite(outages.filter((outage) => outage.node === span.node && overlap(outage, span)))
    .map(({ from, to }) => ({ node: span.node, from: Math.max(from, span.from), to: Math.min(to, span.to) }));
}

// The ID of a singleton's event ends with the fencing token of its first occurrence.
const tokenOf = (event) => Number(event.id.split("/").at(-1));

// Returns true if an event of a row says that the span has ended. Another node than the holder can infer that.
function endsSpan(event, span) {
  return event.is_inferred ? tokenOf(event) >= span.token : event.nodes[0] === span.node;
}

function addEvent(row, event, nowMs) {
  const isStart = event.kind === "leader_elected" || event.kind === "singleton_acquired";
  const last = row.spans.at(-1);
  if (last?.isOpen && (isStart || endsSpan(event, last))) Object.assign(last, { to: event.time_ms, isOpen: false });
  if (isStart) {
    row.spans.push({
      node: event.nodes[0], token: tokenOf(event), from: event.time_ms, to: nowMs, isOpen: true, reason: event.message,
    });
  }
  if (event.count > 1) row.merged.push({ from: event.first_ms, to: event.time_ms, count: event.count });
}

// Ends the spans of a process that has exited. After a power cut, the event has the time of the restart.
function addExit(rows, { kind, subject, time_ms: timeMs }) {
  for (const { spans } of rows.values()) {
    const last = spans.at(-1);
    if (last?.isOpen && last.node === subject) {
      Object.assign(last, { to: timeMs, isOpen: false, isEndUnknown: kind === "node_interrupted" });
    }
  }
}

/**
 * Returns a row for the leader and for each singleton.
 *   singleton  its name; undefined in the row of the leader
 *   spans      periods with { node, reason, isOpen }, and isEndUnknown if nobody has witnessed the end
 *   gaps       periods with { node } in which the holder was unreachable
 *   merged     periods with { count } for which the history has only the number of events
 */
export function collectRows(events, nowMs) {
  const rows = new Map([[undefined, { spans: [], merged: [] }]]);
  for (const event of events) {
    if (event.source === "leader") {
      addEvent(rows.get(undefined), event, nowMs);
    } else if (event.source === "singleton") {
      if (!rows.has(event.subject)) rows.set(event.subject, { spans: [], merged: [] });
      addEvent(rows.get(event.subject), event, nowMs);
    } else if (event.source === "node" && ["node_crashed", "node_interrupted", "node_stopped"].includes(event.kind)) {
      addExit(rows, event);
    }
  }
  const outages = collectOutages(events, nowMs);
  return [...rows].map(([singleton, row]) => {
    const merged = unite(row.merged, (earlier, later) => (earlier.count += later.count));
    const spans = merged.reduce((rest, period) => rest.flatMap((span) => subtract(span, period)), row.spans);
    const gaps = spans.flatMap((span) => {
      const found = findGaps(span, outages);
      if (found.at(-1)?.to === span.to) span.isEndUnknown = false;
      return found;
    });
    return { singleton, spans, gaps, merged };
  });
}
