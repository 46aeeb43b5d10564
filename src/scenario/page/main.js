// Fills in index.html from the data that report_page.c wrote, and handles input. Text from a test reaches the
// page only as text nodes and canvas drawings, never as HTML.

const TABLE_ROWS_MAX = 200;
const CONTEXT_ITEMS = 5; // number of items that the first view shows around the failure
const FOLLOWING_ITEMS = 16; // number of items that it shows after the last fault if no item is blamed

const LIST_NAMES = {
  states: "state changes", logs: "log lines", faults: "faults", calls: "calls of the test", leases: "lease changes",
  actions: "script actions", background: "background calls", programs: "program runs", requests: "HTTP requests",
};

const $ = (id) => document.getElementById(id);

let run; // the selected element of data.runs
let model; // of the selected cluster, if there is one
let faults; // result of model.locateFaults()
let chart;

function element(tag, properties, ...children) {
  const created = Object.assign(document.createElement(tag), properties);
  created.append(...children);
  return created;
}

function swatch(item) {
  return element("span", { className: "swatch", style: `background: var(--${item.kind})` });
}

function setText(id, text, container = id) {
  $(id).textContent = text;
  $(container).hidden = !text;
}

function setOptions(id, labels, selected) {
  $(id).replaceChildren(...labels.map((label) => element("option", {}, label)));
  Object.assign($(id), { selectedIndex: selected, hidden: labels.length < 2 });
}

// ---- the summary ----

function showTotals() {
  const outcomes = ["failed", "passed", "skipped"].filter((name) => data[name] > 0);
  const notes = [`Tests: ${outcomes.map((name) => `${data[name]} ${name}`).join(", ")}.`];
  if (data.failed > 0 && data.passed > 0) notes.push("Only failures are shown.");
  if (data.omitted > 0) notes.push(`${data.omitted} more runs are omitted for size; select them with --filter.`);
  setText("totals", notes.join(" "));
}

function showNotes(cluster) {
  const notes = [];
  if (!run.has_failed && run.runs > 1) notes.push(`This is the first of ${run.runs} runs, all of which passed.`);
  if (!cluster) notes.push("There is no timeline, because the test created no cluster or its process was killed.");
  if (data.is_real) notes.push("On real processes, the calls, leases and programs of scripts are not recorded.");
  for (const [name, { omitted }] of Object.entries(cluster?.lists ?? {})) {
    if (omitted > 0) notes.push(`The first ${omitted} ${LIST_NAMES[name]} are omitted.`);
  }
  setText("notes", notes.join(" "));
}

function showRun(index) {
  run = data.runs[index];
  document.title = `${run.name} – moonkeeper test`;
  setText("outcome", run.has_failed ? "Failed" : "Passed");
  $("outcome").className = run.has_failed ? "failed" : "";
  setText("name", run.name);
  setText("facts", `${run.file} · ${data.is_real ? "real processes" : `seed ${run.seed}`}`);
  setText("message", run.message, "failure");
  setText("replay", run.replay);
  const blocks = [["Stack trace", run.trace], ["Test output", run.output], ["Exploration", run.search]]
    .filter(([, text]) => text);
  $("more").hidden = blocks.length === 0;
  $("more").firstChild.textContent = blocks.map(([title]) => title).join(" · ");
  $("more").lastChild.textContent = blocks.map(([, text]) => text).join("\n");
  // The clusters are in the order in which they were closed, so a failure most likely concerns the last.
  setOptions("clusters", run.clusters.map((cluster) => `Cluster ${cluster.number}`), run.clusters.length - 1);
  showCluster();
}

function showTrace() {
  model = new Model(data.cluster);
  faults = [];
  document.title = `${data.app} – moonkeeper apps trace`;
  document.querySelector(".brand").textContent = "moonkeeper apps trace";
  const unused = "#runs, #outcome, .columns, .replay, #more, #clusters, #show-failure, label:has(#background)";
  for (const part of document.querySelectorAll(unused)) part.hidden = true;
  setText("name", data.app);
  setText("facts", [model.start, model.end].map((us) => new Date(us / 1000).toJSON()).join(" to "));
  setText("time", `Time (${TIME_UNIT})`);
  $("notes").replaceChildren(...data.notes.map((note) => element("div", {}, note)));
  rebuildChart();
  select();
}

function showFaults() {
  $("schedule").hidden = faults.length === 0;
  $("faults").replaceChildren(...faults.map((fault, i) => {
    const onclick = () => {
      showAround([fault.time], FOLLOWING_ITEMS);
      select(fault.item);
    };
    const parts = [element("b", {}, i + 1), element("time", {}, `${fault.seconds} s`), fault.label];
    return element("li", {}, element("button", { onclick }, ...parts));
  }));
}

// ---- the timeline ----

function showCluster() {
  const cluster = run.clusters[$("clusters").selectedIndex];
  showNotes(cluster);
  $("timeline").hidden = $("inspector").hidden = !cluster;
  model = cluster && new Model(cluster);
  model?.blame(run.message);
  faults = model?.locateFaults(run.faults) ?? [];
  showFaults();
  chart = null;
  if (!model) return;
  rebuildChart();
  $("show-failure").hidden = !run.has_failed;
  if (run.has_failed) showFailure();
  select(model.items.findLast((item) => item.isBlamed));
}

// Applies the options of the toolbar. The filter never hides the states of nodes or the faults.
function rebuildChart() {
  const filter = $("filter").value.toLowerCase();
  const matches = (item) => [item.label, item.source, item.outcome, ...item.details.map(([, text]) => text)]
    .some((text) => text?.toLowerCase().includes(filter));
  const items = model.items.filter((item) => {
    if (["Raft", "Faults", "Outages"].includes(item.row)) return true;
    if (item.isBackground && !$("background").checked) return false;
    return matches(item);
  });
  const previous = chart;
  chart = new Chart(model, items, faults, $("compress").checked);
  chart.selected = previous?.selected;
  if (previous) chart.showPeriod(...previous.period());
  else showAll();
  update();
}

function showAll() {
  chart.setView(-0.01 * chart.scale.length, 1.01 * chart.scale.length);
}

// Shows a period that includes the given times, a few items before them and `following` items after them.
function showAround(times, following) {
  const starts = chart.items.map((item) => item.start);
  const first = Math.min(...times);
  const last = Math.max(...times);
  const start = starts.filter((time) => time < first).at(-CONTEXT_ITEMS) ?? model.start;
  const end = starts.filter((time) => time > last).at(following) ?? model.end;
  const from = chart.scale.position(start);
  const to = chart.scale.position(end);
  chart.setView(from - 0.02 * (to - from), to + 0.02 * (to - from));
}

function showFailure() {
  const blamed = model.items.filter((item) => item.isBlamed).map((item) => item.effect ?? item.start);
  const times = [...blamed, ...faults.map((fault) => fault.time)];
  if (times.length > 0) showAround(times, blamed.length > 0 ? CONTEXT_ITEMS : FOLLOWING_ITEMS);
  else showAround([chart.items.at(-2 * FOLLOWING_ITEMS)?.start ?? model.start, model.end], 0);
}

function describe(item) {
  const time = (us) => us !== undefined && `${formatTime(us)} ${TIME_UNIT}`;
  const hasEnded = item.end > item.start && item.end < model.end;
  const fields = [
    ["Node", nameLane(item.node)], ["Source", item.source], ["Outcome", item.outcome],
    [item.end > item.start ? "Start" : "Time", time(item.start)],
    ["Effect", item.effect !== item.start && time(item.effect)],
    ["End", hasEnded && `${time(item.end)}, after ${formatDuration(item.end - item.start)}`],
    ...item.details,
  ].filter(([, text]) => text);
  const terms = fields.flatMap(([name, text]) => [element("dt", {}, name), element("dd", {}, text)]);
  return [element("h3", {}, swatch(item), item.label), element("dl", {}, ...terms)];
}

function select(item) {
  chart.selected = item;
  $("details").replaceChildren(...(item ? describe(item) : [element("h2", {}, "Select an event for details.")]));
  update();
}

function showTable() {
  const [start, end] = chart.period();
  const items = chart.items.filter((item) => item.start >= start && item.start <= end);
  const limit = items.length > TABLE_ROWS_MAX ? ` Only the first ${TABLE_ROWS_MAX} are listed; zoom in.` : "";
  setText("events-title", `Events that begin in the visible period: ${items.length}.${limit}`);
  const hadFocus = $("events").contains(document.activeElement);
  $("events").replaceChildren(...items.slice(0, TABLE_ROWS_MAX).map((item) => {
    const className = `${item.isBlamed ? "blamed" : ""} ${item === chart.selected ? "selected" : ""}`;
    // The button serves the keyboard. Its clicks reach the row.
    return element("tr", { className, onclick: () => select(item) },
      element("td", {}, formatTime(item.start)), element("td", {}, nameLane(item.node)),
      element("td", {}, element("button", {}, swatch(item), item.label)),
      element("td", { className: item.isError ? "error" : "" }, item.outcome), element("td", {}, item.source));
  }));
  if (hadFocus) $("events").querySelector(".selected button")?.focus({ preventScroll: true });
}

let isUpdatePending = false;

// Redraws once after the current input event, however many changes it causes.
function update() {
  if (isUpdatePending) return;
  isUpdatePending = true;
  queueMicrotask(() => {
    isUpdatePending = false;
    if (!chart) return;
    chart.draw($("chart"));
    chart.drawOverview($("overview"));
    showTable();
  });
}

// ---- input ----

// Returns an event handler that changes the view.
const changeView = (change) => (event) => {
  change(event);
  update();
};

// Returns the horizontal position of the pointer as a fraction of the timeline's width.
const fractionOf = (event) => (event.offsetX - GUTTER) / (chart.width - GUTTER);

// Calls move(drag, fraction) while the pointer is dragged, or click(event) if it is released without moving.
function onDrag(canvas, move, click) {
  let drag = null;
  canvas.addEventListener("pointerdown", (event) => {
    canvas.setPointerCapture(event.pointerId);
    drag = { x: event.offsetX, origin: fractionOf(event), last: fractionOf(event), hasMoved: false };
  });
  canvas.addEventListener("pointermove", (event) => {
    if (!drag || (!drag.hasMoved && Math.abs(event.offsetX - drag.x) < 4)) return;
    move(drag, fractionOf(event));
    Object.assign(drag, { last: fractionOf(event), hasMoved: true });
    update();
  });
  canvas.addEventListener("pointerup", (event) => {
    if (drag && !drag.hasMoved) changeView(click)(event);
  });
  canvas.addEventListener("lostpointercapture", () => (drag = null));
}

function showTooltip(event) {
  const tooltip = $("tooltip");
  const item = event.buttons === 0 && chart.itemAt(event.offsetX, event.offsetY);
  tooltip.hidden = !item;
  if (!item) return;
  tooltip.replaceChildren(...describe(item));
  Object.assign(tooltip.style, { left: 0, top: 0 }); // Measure it where it has the most room.
  const fitsBelow = event.clientY + 16 + tooltip.offsetHeight < innerHeight;
  Object.assign(tooltip.style, {
    left: `${Math.max(0, Math.min(event.clientX + 12, innerWidth - tooltip.offsetWidth - 24))}px`,
    top: `${fitsBelow ? event.clientY + 16 : Math.max(0, event.clientY - 16 - tooltip.offsetHeight)}px`,
  });
}

function onWheel(event) {
  const isSideways = Math.abs(event.deltaX) > Math.abs(event.deltaY);
  const steps = Math.max(-50, Math.min(event.deltaY, 50)) / 80; // A wheel reports larger values than a pinch.
  if (event.ctrlKey || event.metaKey) chart.zoom(2 ** -steps, fractionOf(event));
  else if (isSideways) chart.pan(event.deltaX / chart.width);
  else return; // The page scrolls.
  event.preventDefault();
  update();
}

function onKey(event) {
  const action = {
    "+": () => chart.zoom(2), "=": () => chart.zoom(2), "-": () => chart.zoom(0.5), 0: showAll,
    ArrowLeft: () => chart.pan(-0.2), ArrowRight: () => chart.pan(0.2),
  }[event.key];
  if (action && !event.ctrlKey && !event.metaKey && !event.altKey) changeView(action)();
}

function listen() {
  const timeAt = (fraction) => model.start + fraction * (model.end - model.start);
  onDrag($("chart"), (drag, to) => chart.pan(drag.last - to),
    (event) => select(chart.itemAt(event.offsetX, event.offsetY)));
  onDrag($("overview"), (drag, to) => chart.showPeriod(...[drag.origin, to].map(timeAt).sort((a, b) => a - b)),
    (event) => chart.center(timeAt(fractionOf(event))));
  $("chart").addEventListener("pointermove", showTooltip);
  $("chart").addEventListener("pointerleave", () => ($("tooltip").hidden = true));
  $("chart").addEventListener("wheel", onWheel, { passive: false });
  $("chart").addEventListener("keydown", onKey);
  $("chart").ondblclick = changeView((event) => chart.zoom(4, fractionOf(event)));
  $("zoom-in").onclick = changeView(() => chart.zoom(2));
  $("zoom-out").onclick = changeView(() => chart.zoom(0.5));
  $("show-all").onclick = changeView(showAll);
  $("show-failure").onclick = changeView(showFailure);
  for (const id of ["compress", "background", "filter"]) $(id).oninput = rebuildChart;
  $("runs").onchange = () => showRun($("runs").selectedIndex);
  $("clusters").onchange = showCluster;
  $("copy").hidden = !navigator.clipboard;
  $("copy").onclick = () => navigator.clipboard.writeText(run.replay);
  addEventListener("resize", update);
  matchMedia("(prefers-color-scheme: dark)").addEventListener("change", update);
}

listen();
if (isTrace) {
  showTrace();
} else {
  showTotals();
  setOptions("runs", data.runs.map((each, i) => `${i + 1} of ${data.runs.length}: ${each.name}`), 0);
  document.querySelector("main").hidden = data.runs.length === 0;
  if (data.runs.length > 0) showRun(0);
}
