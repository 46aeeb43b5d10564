// Converts the recording of a cluster (recording.c) into the items that the page displays.
//
// An item has these fields. Times are in microseconds.
//   node, row    Its place on the timeline. Node 0 is the lane of the monitored work.
//   kind         The name of its color in style.css.
//   start, end   Equal for an instant.
//   effect       The time at which a call took effect, if it did.
//   label        One line of text. `short` replaces it on the timeline.
//   source       "file:line" in the script, if known.
//   outcome      A short result. `isError` highlights it.
//   details      Further [name, text] pairs.
//   isBackground Hidden by default.
//   isBlamed     The failure message mentions its time.

const ROWS = [
  "Raft", "Faults", "Hooks", "Leases", "Programs", "HTTP", "Sockets", "Files", "Messages", "Writes", "Reads", "Log",
  "Outages",
];

// The row and color of each kind of action or event.
const PLACES = {
  http: ["HTTP", "http"], program: ["Programs", "program"], message: ["Messages", "http"],
  socket: ["Sockets", "http"], file: ["Files", "program"], write: ["Writes", "write"], read: ["Reads", "read"],
  hook: ["Hooks", "read"], acquire: ["Leases", "election"], hold: ["Leases", "lease"], error: ["Log", "fault"],
  event: ["Log", "log"], problem: ["Faults", "fault"],
};

const data = JSON.parse(document.getElementById("data").textContent);
// The page shows the trace of a live app, with Unix times, instead of tests.
const isTrace = data.app !== undefined;
const TIME_UNIT = isTrace ? "UTC" : "s";

// By the names in sim/script_actions.c.
const CALL_FAULTS = {
  lose_request: "request lost", lose_reply: "reply lost", reset: "reset", partial: "cut off", refuse: "refused",
  error: "injected", slow: "slow", late: "request late",
};

const formatTime = (us) => (isTrace ? new Date(us / 1000).toJSON().slice(11, -1) : (us / 1e6).toFixed(6));

function formatDuration(us) {
  // Each unit is [shortest duration that uses it, size, name].
  const units = [[7200e6, 3600e6, "h"], [120e6, 60e6, "min"], [1e6, 1e6, "s"], [0, 1e3, "ms"]];
  const [, size, unit] = units.find(([min]) => us >= min);
  return `${Number((us / size).toPrecision(3))} ${unit}`;
}

const formatStep = (ms) => (ms < 0 ? "−" : "+") + formatDuration(Math.abs(ms) * 1000);

const nameLane = (node) => (node === 0 ? "Work" : data.cluster?.names[node - 1] ?? `n${node}`);

const byTime = ([a], [b]) => a - b;

const formatPairs = (pairs, separator) => pairs.map((pair) => pair.join(separator)).join("\n");

class Model {
  items = [];

  constructor(cluster) {
    this.nodes = cluster.nodes;
    this.start = cluster.start_us;
    this.end = Math.max(cluster.end_us, this.start + 1);
    if (cluster.lists) this.addRecording(cluster);
    else this.addTrace(cluster);
    this.items = this.items.filter((item) => item.row === "Outages" || (item.node >= 1 && item.node <= this.nodes));
    // An aimed fault has the same time as the call that triggers it and as the exit that it causes.
    const rank = (item) => ["Faults", "Raft"].indexOf(item.row);
    this.items.sort((a, b) => a.start - b.start || rank(a) - rank(b));
  }

  addRecording(cluster) {
    const lists = Object.fromEntries(Object.entries(cluster.lists).map(([name, list]) => [name, list.items]));
    this.addStates([...this.lateStarts(lists.states), ...lists.states]);
    this.addFaults(lists.faults);
    this.addTestCalls(lists.calls);
    this.addLeases(lists.leases.map(parseAction));
    const calls = [
      ...lists.actions.map((action) => this.addCall(parseAction(action), false)),
      ...lists.background.map((action) => this.addCall(parseAction(action), true)),
    ];
    const callsByEffect = groupBy(calls, (call) => `${call.row} ${call.node} ${call.effect}`);
    const takeCall = (row, node, time) => callsByEffect.get(`${row} ${node} ${time}`)?.shift();
    for (const run of lists.programs) this.addProgram(run, takeCall);
    for (const request of lists.requests) this.addRequest(request, takeCall);
    for (const mark of lists.logs) this.addLog(mark);
  }

  // See lua/moonkeeper/cli/apps/trace_report.lua.
  addTrace({ states, items }) {
    this.addStates(states);
    this.items = this.items.filter((state) => state.end > this.start);
    for (const item of items) {
      const [row, kind] = PLACES[item.kind];
      this.add({ ...item, row, kind });
    }
  }

  add(fields) {
    const item = { end: fields.start, outcome: "", source: "", details: [], ...fields };
    this.items.push(item);
    return item;
  }

  // Adds an item that lasts until the end of the run, unless its `end` is changed.
  begin(fields) {
    return this.add({ end: this.end, ...fields });
  }

  // Returns the time at which the process that was running at `time` exited, or the end of the run.
  exitAfter(node, time) {
    return this.exits.get(node)?.find((exit) => exit >= time) ?? this.end;
  }

  // ---- nodes ----

  // Returns a mark for each node that did not start with the others, such as a spare host.
  lateStarts(marks) {
    const started = new Set(marks.filter(([time]) => time < marks[0][0] + 1e6).map(([, node]) => node));
    const nodes = Array.from({ length: this.nodes }, (_, i) => i + 1);
    return nodes.filter((node) => !started.has(node)).map((node) => [this.start, node, "down", "not started"]);
  }

  addStates(marks) {
    const open = new Map();
    this.exits = new Map();
    for (const [start, node, kind, reason, term] of marks.sort(byTime)) {
      const previous = open.get(node);
      const isElection = kind.endsWith("candidate");
      // A real node can report a role before the runner sees it start, and its exit is noted twice.
      if (kind === "up" && previous?.kind !== "down") continue;
      if (previous?.kind === (isElection ? "election" : kind)) continue;
      if (previous) previous.end = start;
      if (previous?.kind === "leader" && kind !== "down") previous.outcome = `stepped down: ${reason}`;
      open.delete(node);
      const place = { node, row: "Raft", start };
      if (kind === "leader") {
        open.set(node, this.begin({ ...place, kind, label: `leader in term ${term}` }));
      } else if (isElection) {
        open.set(node, this.begin({ ...place, kind: "election", label: "candidate" }));
      } else if (kind === "down") {
        open.set(node, this.begin({ ...place, kind, label: `down: ${reason.replace(", no restart", "")}` }));
        this.exits.set(node, [...(this.exits.get(node) ?? []), start]);
      }
    }
  }

  addLog([start, node, , line]) {
    // The simulator has the console format, and real nodes have logfmt.
    const text = line.replace(/^ts=\S+ level=(\w+) msg="([^"\\]*)"(?: node=\S+)?/, "$1 $2");
    const [, level, label] = text.match(/^(debug|info|warn|error) +(.*)/s) ?? [];
    if (!level && /^(exec|http) /.test(line)) return; // These lines of the simulator repeat other rows.
    const isError = level === "error";
    const kind = isError ? "fault" : "log";
    this.add({ node, row: "Log", kind, start, label: label ?? line, outcome: level ?? "", isError });
  }

  // ---- the test ----

  // Begins or ends a pause. `pauses` has the item of each paused node.
  setPaused(pauses, place, isPaused) {
    const { node, start } = place;
    const pause = pauses.get(node);
    const wasPaused = pause && pause.end >= start; // The exit of the node also ends a pause.
    if (!isPaused) {
      if (wasPaused) pause.end = start;
      pauses.delete(node);
    } else if (!wasPaused) {
      pauses.set(node, this.add({ ...place, kind: "paused", end: this.exitAfter(node, start), label: "paused" }));
    }
  }

  // Begins or ends a period that the test has marked. `periods` has the items by node and label.
  markPeriod(periods, place, [label, isStart, ms]) {
    const key = `${place.node} ${label}`;
    const time = Math.round(ms * 1000);
    if (isStart) {
      const outage = place.node === 0 && { row: "Outages", effect: time };
      periods.set(key, this.begin({ ...place, ...outage, start: time, label }));
    } else if (periods.has(key)) {
      periods.get(key).end = time;
    }
  }

  addFaults(requests) {
    const pauses = new Map();
    const periods = new Map();
    const links = new Links(this);
    for (const [index, [start, method, [, node, ...args]]] of requests.entries()) {
      const place = { node, row: "Faults", kind: "fault", start };
      if (method === "cluster_pause") {
        this.setPaused(pauses, place, args[0]);
      } else if (method === "cluster_mark") {
        this.markPeriod(periods, place, args);
      } else if (method === "cluster_cut") {
        links.set(node, args[0], args[1]);
      } else if (method === "cluster_heal") {
        links.heal();
      } else {
        this.add({ ...place, label: describeFault(method, args) });
      }
      // A partition consists of many requests. On real processes, they have different times.
      const [nextStart, nextMethod] = requests[index + 1] ?? [];
      const isPartitionIncomplete = nextMethod === "cluster_cut" && nextStart - start <= 1000;
      if (!isPartitionIncomplete) links.update(start);
    }
  }

  addTestCalls(requests) {
    for (const [start, , [, node, method, params]] of requests) {
      if (method === "propose") {
        const [machine, command, args] = params;
        const label = `test: ${machine} ${command} ${args?.key ?? args?.name ?? ""}`;
        const details = [["Arguments", JSON.stringify(args)]];
        this.add({ node, row: "Writes", kind: "write", start, label, details });
      } else {
        const verb = method === "transfer" ? "transfer leadership to" : method.replace("_", " ");
        this.add({ node, row: "Faults", kind: "fault", start, label: `${verb} ${params[0] ?? "any node"}` });
      }
    }
  }

  // ---- scripts ----

  addLeases(actions) {
    const held = new Map();
    for (const action of actions) {
      const { node, called: start } = action;
      const key = `${node} ${action.app} ${action.subject}`;
      if (action.subject === "leadership") continue; // The Raft row shows it.
      if (action.kind === "acquire") {
        const end = this.exitAfter(node, start);
        held.set(key, this.add({
          node, row: "Leases", kind: "lease", start, end, label: action.subject.replace(/^the /, ""),
          outcome: end < this.end ? "lost with the process" : "", ...describeSite(action),
        }));
      } else if (held.get(key)?.end >= start) {
        Object.assign(held.get(key), { end: start, outcome: "" });
        held.delete(key);
      }
    }
  }

  addCall(action, isBackground) {
    const [row, kind] = PLACES[action.kind];
    const label = `${action.call} ${action.subject}`.trim();
    const end = action.returned || this.exitAfter(action.node, action.called);
    const isAbandoned = !action.returned && end < this.end;
    const outcome = [CALL_FAULTS[action.fault], action.error, isAbandoned && "no reply"]
      .filter(Boolean).join(", ");
    return this.add({
      node: action.node, row, kind, start: action.called, effect: action.effect || undefined, end, label,
      short: label.replace(/ https?:\/\/[^/]*/, " "), outcome, isError: outcome !== "", hasFault: action.fault !== "",
      isBackground, ...describeSite(action),
    });
  }

  // A cleanup command has no call. For other programs, the bar ends with the process instead of the call.
  addProgram(run, takeCall) {
    const node = run.node;
    const start = Math.round(run.started_ms * 1000);
    const label = `${run.name} ${run.arguments}`;
    const item = takeCall("Programs", node, start) ??
      this.add({ node, row: "Programs", kind: "program", start, effect: start, label });
    const hasEnded = run.ended_ms !== undefined;
    item.end = hasEnded ? Math.round(run.ended_ms * 1000) : this.end;
    item.outcome = hasEnded ? describeExit(run) : "running";
    item.isError = hasEnded && run.code !== 0;
    item.details.push(["Environment", formatPairs(Object.entries(run.env), "=")], ["Input", run.stdin]);
  }

  // On real processes, the calls are not known.
  addRequest([start, node, method, url, fields, body, status], takeCall) {
    const item = takeCall("HTTP", node, start) ??
      this.add({ node, row: "HTTP", kind: "http", start, effect: start, label: `${method} ${url}` });
    const headers = fields.flatMap((name, i) => (i % 2 === 0 ? [[name, fields[i + 1]]] : []));
    item.outcome = [status, item.outcome].filter(Boolean).join(", ");
    item.isError ||= status >= 400;
    item.details.push(["Headers", formatPairs(headers, ": ")], ["Body", body]);
  }

  // ---- the failure ----

  // Marks the effects whose times appear in a message of a check such as c:check_at_most_once, or the log
  // line of the uncaught error that the message describes.
  blame(message) {
    const times = new Set(message.match(/\d+\.\d{6}(?= s)/g));
    for (const item of this.items) item.isBlamed = item.effect !== undefined && times.has(formatTime(item.effect));
    const [, node, seconds] = message.match(/uncaught error .* on n(\d+) at ([\d.]+) s/) ?? [];
    const error = this.items.find((item) => item.row === "Log" && item.isError && item.node === Number(node) &&
      Math.abs(item.start - seconds * 1e6) <= 1000);
    if (error) error.isBlamed = true;
  }

  // Parses the lines "SECONDS TEXT" of the fault list. Their times are rounded to milliseconds, so they are
  // replaced by that of the nearest fault on the timeline.
  locateFaults(text) {
    const faults = this.items.filter((item) => item.row === "Faults" || item.hasFault);
    return text.split("\n").filter(Boolean).map((line) => {
      const [, seconds, label] = line.match(/^ *([\d.]*) *(.*)/);
      const listed = seconds * 1e6;
      const distance = (item) => Math.abs(item.start - listed);
      const [item] = faults.filter((fault) => distance(fault) <= 1000).sort((a, b) => distance(a) - distance(b));
      return { seconds, label, item, time: item?.start ?? listed };
    });
  }
}

// Turns the cuts of single links into one item per node and period.
class Links {
  cut = new Set();
  open = new Map();

  constructor(model) {
    this.model = model;
  }

  set(from, to, isCut) {
    if (isCut) this.cut.add(`${from} ${to}`);
    else this.cut.delete(`${from} ${to}`);
  }

  heal() {
    this.cut.clear();
  }

  // Returns the nodes for which isCut(out, back) is true. Its arguments tell which directions are cut.
  peers(node, isCut) {
    const all = Array.from({ length: this.model.nodes }, (_, i) => i + 1);
    return all.filter((peer) => isCut(this.cut.has(`${node} ${peer}`), this.cut.has(`${peer} ${node}`)));
  }

  describe(node) {
    const isIsolated = (id) => this.peers(id, (out, back) => out && back).length === this.model.nodes - 1;
    if (this.model.nodes > 1 && isIsolated(node)) return "isolated";
    // The lane of an isolated peer already shows these cuts.
    const list = (isCut) => this.peers(node, isCut).filter((id) => !isIsolated(id)).map((id) => `n${id}`).join(", ");
    const both = list((out, back) => out && back);
    const outward = list((out, back) => out && !back);
    return [both && `cut off from ${both}`, outward && `cannot send to ${outward}`].filter(Boolean).join("; ");
  }

  update(time) {
    for (let node = 1; node <= this.model.nodes; node++) {
      const label = this.describe(node);
      const previous = this.open.get(node);
      if (label === (previous?.label ?? "")) continue;
      if (previous) previous.end = time;
      const fields = { node, row: "Faults", kind: "fault", start: time, label };
      this.open.set(node, label ? this.model.begin(fields) : null);
    }
  }
}

function groupBy(items, keyOf) {
  const groups = new Map();
  for (const item of items) {
    const key = keyOf(item);
    if (!groups.has(key)) groups.set(key, []);
    groups.get(key).push(item);
  }
  return groups;
}

function parseAction([node, kind, call, subject, app, line, callers, called, effect, returned, error, fault]) {
  return { node, kind, call, subject, app, line, callers, called, effect, returned, error, fault };
}

function describeExit({ signal, code }) {
  return signal ? `SIG${signal}` : `exit ${code}`;
}

// Returns the `source` and `details` of an action. If the call was made in another file than its outermost
// caller's, `source` also has the innermost line of that caller's file.
function describeSite(action) {
  const lines = [action.line, ...action.callers.split("\t").filter(Boolean)];
  const fileOf = (line) => line.replace(/:\d+$/, "");
  const own = lines.find((line) => fileOf(line) === fileOf(lines.at(-1)));
  const source = own === action.line ? own : `${action.line} from ${own}`;
  return { source, details: [["Called from", lines.slice(1).join("\n")], ["App", action.app]] };
}

// See actions/faults.c for the arguments.
function describeFault(method, [first, second]) {
  switch (method) {
    case "cluster_crash": return first?.host ? "power loss" : "crash";
    case "cluster_stop": return "shutdown";
    case "cluster_wipe": return "disk wiped";
    case "cluster_reload": return "reload";
    case "cluster_delay": return `delay to n${first}: ${second?.min_ms} to ${second?.max_ms} ms`;
    case "cluster_drop": return `drop ${Math.round(second?.p * 100)}% to n${first}`;
    case "cluster_skew": return `clocks ${formatStep(first)}, drift ${second} ppm`;
    case "cluster_set_wall": return `wall clock set to ${new Date(first).toJSON()}`;
    case "cluster_step_wall": return `wall clock ${formatStep(first)}`;
    case "cluster_disk": return `disk: ${first}`;
    default: return method;
  }
}
