// Apps: their versions on each node, errors, hooks, tasks and logs.
import { attempt, call, failed, listEvents, query } from "./api.js";
import { commandPanels, loadCommands } from "./commands.js";
import { h, toText } from "./dom.js";
import { eventTable } from "./events.js";
import { appGaps, gapNote, isStartingApps, orUnknown, partialTable, recordGaps } from "./gaps.js";
import {
  badge, block, command, details, formatBytes, formatTime, heading, link, mono, muted, note,
  nowrap, operands, panel, table, time, unlessFailed,
} from "./widgets.js";

const LOG_LINES = 100;
const ERRORS_SHOWN = 5;
const EVENTS_SHOWN = 10;

const findApp = (status, name) => status?.apps.find((entry) => entry.app === name);
const versionOf = (entry) => (entry.kind === "deployed" ? `v${entry.version}` : entry.kind);

function stateOn({ status }, name, cluster) {
  if (!status) return cluster.isStale ? "unknown" : "unreachable";
  const isOutdated = status.problems.some(({ code, subject }) => code === "app_outdated" && subject === name);
  const absence = isStartingApps(status) ? "not started" : "not loaded";
  return findApp(status, name)?.state ?? (isOutdated ? "outdated" : absence);
}

// ---- all apps ------------------------------------------------------------------------------------

function appRow(name, deployment, cluster) {
  const entries = cluster.nodes.map((node) => findApp(node.status, name));
  const { candidate, rollout } = deployment ?? {};
  return [
    [link(name, "app", { name }), " ", rollout && badge(`v${candidate.version}: ${rollout.phase}`, "warn")],
    ...cluster.nodes.map((node, i) => nowrap(badge(stateOn(node, name, cluster)), " ",
      entries[i] && [versionOf(entries[i]), " ", muted(mono(entries[i].hash))])),
    entries.some(Boolean) ? entries.reduce((sum, entry) => sum + (entry?.errors ?? 0), 0) : null,
  ];
}

export const apps = {
  tab: "Apps",
  // Only administrators can read the deployments. Other users see the apps that the nodes report.
  load: () => attempt(query("mk.apps", "list", null)),
  render(result, cluster) {
    const deployments = new Map(failed(result) ? [] : Object.entries(result));
    const loaded = [cluster.contacted, ...cluster.statuses].flatMap((status) => status.apps);
    const names = [...new Set([...deployments.keys(), ...loaded.map((entry) => entry.app)])].sort();
    const columns = ["App", ...cluster.nodes.map((node) => node.id), ">Errors"].join("|");
    const rows = names.map((name) => appRow(name, deployments.get(name), cluster));
    return [
      heading("Apps"),
      panel("Versions by node", partialTable(columns, rows, "There are no apps.", appGaps(cluster)),
        { commands: [command("Deploy an app", "apps", "deploy", "NAME", "FILE")] }),
    ];
  },
};

// ---- one app -------------------------------------------------------------------------------------

// Collects a list from each reachable node, and resolves to { entries, gaps }. Each entry gets the field
// `node`. Fails only if all nodes do.
async function gather({ statuses }, fetchList) {
  const results = await Promise.all(statuses.map(({ id }) =>
    attempt(fetchList(id).then((entries) => entries.map((entry) => ({ ...entry, node: id }))))));
  if (results.every(failed)) return results[0];
  return {
    entries: results.filter((result) => !failed(result)).flat(),
    gaps: statuses.flatMap(({ id }, i) => (failed(results[i]) ? `${id} reports "${results[i].message}"` : [])),
  };
}

// Like unlessFailed(), for a result of gather(). Calls render(entries, gaps).
const renderGathered = (result, cluster, render) =>
  unlessFailed(result, ({ entries, gaps }) => render(entries, [...appGaps(cluster), ...gaps]));

function instanceRow(node, name, cluster) {
  const entry = findApp(node.status, name);
  return [
    node.id, badge(stateOn(node, name, cluster)), entry && versionOf(entry), entry && mono(entry.hash),
    entry && mono(entry.path), entry?.tasks, entry && formatBytes(entry.memory_bytes), entry?.errors,
  ];
}

function versionPanel(history, name) {
  if (history.code === "not_found") return h("div", {}); // The app is in a configuration file.
  const toRow = (version) => [
    `v${version.version}`, badge(version.id === history.current?.id ? "current" : version.state),
    mono(version.hash), time(version.wall_ms), version.user,
    version.failure ? details(version.failure.split("\n")[0], block(version.failure)) : mono(version.origin),
  ];
  const canRollBack = history.current?.previous || history.rollout;
  return panel("Versions", unlessFailed(history, ({ versions }) =>
    table("Version|State|Hash|Deployed|By|Source or failure", versions.map(toRow).reverse())), {
    commands: [canRollBack && command("Roll back", "apps", "rollback", ...operands(name))],
  });
}

// Combines load failures from the status with the latest distinct errors in the log.
function errorPanel(lines, name, cluster) {
  const errors = new Map();
  for (const status of cluster.statuses) {
    const entry = findApp(status, name);
    const message = entry?.error ?? entry?.reload_error;
    if (message) errors.set(message, { message, where: `loading on ${status.id}` });
  }
  for (const { fields, node, time_ms: ms } of lines.entries ?? []) {
    if (fields.traceback === undefined) continue;
    errors.set(fields.err, { message: fields.err, traceback: fields.traceback,
      where: `${fields.where} on ${node} at ${formatTime(ms)}` });
  }
  const items = [...errors.values()].reverse().slice(0, ERRORS_SHOWN).map(({ message, where, traceback }) =>
    h("li", {}, badge("error"), h("div", {}, h("strong", {}, message), h("p", { class: "muted" }, where),
      traceback && block(traceback))));
  return panel("Errors", [
    items.length > 0 && h("ul", { class: "problems" }, items),
    renderGathered(lines, cluster, (_, gaps) =>
      (items.length > 0 ? gapNote(gaps) : note(orUnknown("There are no recent errors.", gaps)))),
  ]);
}

const hookTable = (hooks, gaps) => partialTable("Node|Event|Hook|Line|State|>Calls|>Errors|>Lag|>p99|Last error",
  hooks.map((hook) => [
    hook.node, mono(hook.event), hook.name, mono(hook.origin), badge(hook.is_failing ? "failing" : hook.state),
    hook.calls, hook.errors, hook.lag,
    hook.event === "while_leader" ? null : `${(hook.p99_us / 1000).toFixed(1)} ms`,
    hook.last_error && h("span", { class: "prose" }, hook.last_error),
  ]), "The app has no hooks.", gaps);

function logView(lines, gaps) {
  if (lines.length === 0) return note(orUnknown("The app has not logged anything.", gaps));
  const formatFields = (fields) => Object.entries(fields)
    .filter(([name]) => name !== "app" && name !== "traceback")
    .map(([name, value]) => ` ${name}=${toText(value)}`);
  const text = block([...lines].reverse().map((line) => h("span", { class: `line level-${line.level}` },
    muted(`${formatTime(line.time_ms)} ${line.node} `), `${line.level.padEnd(5)} `, line.message,
    muted(formatFields(line.fields)))));
  return [text, gapNote(gaps)];
}

// Explains why neither the nodes nor the deployments have the app.
function describeAbsence(history, cluster) {
  const gaps = new Set([...appGaps(cluster), ...recordGaps(cluster)]);
  if (history.code === "not_found") return note(orUnknown("There is no such app.", [...gaps]));
  return [note(orUnknown("No node runs this app.", [...gaps])), panel("Versions", unlessFailed(history))];
}

function describeApp({ history, hooks, lines, events, commands }, cluster, name) {
  const isLoaded = [cluster.contacted, ...cluster.statuses].some((status) => findApp(status, name));
  if (!isLoaded && failed(history)) return describeAbsence(history, cluster);
  return [
    panel("Nodes", table("Node|State|Version|Hash|Source|>Tasks|>Memory|>Errors",
      cluster.nodes.map((node) => instanceRow(node, name, cluster))),
    { commands: [command("Inspect tasks", "apps", "tasks", ...operands(name))] }),
    errorPanel(lines, name, cluster),
    commandPanels(name, commands, appGaps(cluster)),
    versionPanel(history, name),
    panel("Hooks", renderGathered(hooks, cluster, hookTable)),
    panel("Events", unlessFailed(events, (all) => eventTable(all.slice(-EVENTS_SHOWN), cluster)),
      { aside: link("All events", "events", { app: name }) }),
    panel("Log", renderGathered(lines, cluster, logView),
      { aside: muted("newest first"), commands: [command("Follow", "apps", "logs", "-f", ...operands(name))] }),
  ];
}

export const app = {
  tab: "Apps",
  async load({ name = "" }, cluster) {
    const [history, hooks, lines, events, commands] = await Promise.all([
      attempt(query("mk.apps", "history", { name })),
      gather(cluster, async (id) => (await call("hooks", id)).filter((hook) => hook.app === name)),
      gather(cluster, async (id) => (await call("app_logs", id, name, LOG_LINES)).lines),
      attempt(listEvents().then((all) => all.filter((event) => event.app === name))),
      loadCommands(name, cluster),
    ]);
    lines.entries?.sort((a, b) => a.time_ms - b.time_ms);
    return { history, hooks, lines, events, commands };
  },
  render: (data, cluster, { name = "" }) => [heading(link("Apps", "apps"), name), describeApp(data, cluster, name)],
};
