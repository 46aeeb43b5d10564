// The operator commands of an app. Each read-only command that needs no arguments becomes a table.
import { attempt, failed, readApp } from "./api.js";
import { toText } from "./dom.js";
import { gapNote, orUnknown } from "./gaps.js";
import { command, mono, muted, note, operands, panel, table, unlessFailed } from "./widgets.js";

const TABLES_SHOWN = 8;
const ROWS_SHOWN = 200;

const isRecord = (value) => typeof value === "object" && value !== null && !Array.isArray(value) &&
  !JSON.isRawJSON?.(value);

/**
 * Resolves to the declarations, or to an error if no node that has the app can list them. A table also has
 * `replies`, with [node, reply or error] for each node.
 */
export async function loadCommands(app, { statuses }) {
  const ids = statuses.filter(({ apps }) => apps.some((entry) => entry.app === app)).map(({ id }) => id);
  const listings = await Promise.all(ids.map((id) => attempt(readApp(id, app))));
  if (listings.length > 0 && listings.every(failed)) return listings[0];
  const commands = listings.find((listing) => listing.commands?.length > 0)?.commands ?? [];
  const tables = commands.filter((entry) => entry.read_only && entry.min === 0).slice(0, TABLES_SHOWN);
  await Promise.all(tables.map(async (entry) => {
    entry.replies = await Promise.all(ids.map(async (id) => [id, await attempt(readApp(id, app, entry.name))]));
  }));
  return commands;
}

function toRecords(result) {
  if (Array.isArray(result)) return result.map((value) => (isRecord(value) ? value : { value }));
  if (isRecord(result)) return Object.entries(result).map(([field, value]) => ({ field, value }));
  return result === undefined ? [] : [{ value: result }];
}

// Returns [node IDs, reply] for each distinct reply, so that replicated data appears only once.
function groupReplies(replies) {
  const groups = new Map();
  for (const [id, reply] of replies) {
    const key = JSON.stringify([reply.message, reply.result]);
    if (!groups.has(key)) groups.set(key, { ids: [], reply });
    groups.get(key).ids.push(id);
  }
  return [...groups.values()].map(({ ids, reply }) => [ids.join(", "), reply]);
}

function resultTable(groups, declaredColumns, gaps) {
  const shown = groups.flatMap(([nodes, records]) => records.slice(0, ROWS_SHOWN).map((row) => [nodes, row]));
  const found = [...new Set(shown.flatMap(([, row]) => Object.keys(row)))].sort();
  const isDeclared = Array.isArray(declaredColumns) && declaredColumns.some((name) => found.includes(name));
  const columns = isDeclared ? declaredColumns : found;
  const toTitle = (name) => {
    const title = name.replace(/[|>_]/g, " ").replace(/^./, (letter) => letter.toUpperCase());
    const isNumeric = shown.some(([, row]) => typeof row[name] === "number");
    return isNumeric ? `>${title}` : title;
  };
  const toCells = (row) => columns.map((name) => (Object.hasOwn(row, name) ? toText(row[name]) : null));
  return [
    table(["Node", ...columns.map(toTitle)].join("|"), shown.map(([nodes, row]) => [nodes, ...toCells(row)]),
      orUnknown("There are no rows.", gaps)),
    shown.length > 0 && gapNote(gaps),
    groups.some(([, records]) => records.length > ROWS_SHOWN) &&
      note(`Only the first ${ROWS_SHOWN} rows of each node are shown.`),
  ];
}

function tablePanel(app, { name, help, columns, replies }, gaps) {
  const groups = groupReplies(replies);
  const results = groups.filter(([, reply]) => !failed(reply)).map(([ids, { result }]) => [ids, toRecords(result)]);
  return panel(name, [
    results.length > 0 && resultTable(results, columns, gaps),
    groups.map(([ids, reply]) => failed(reply) && note(`Not available from ${ids}: `, reply.message)),
  ], { aside: muted(help) });
}

export function commandPanels(app, commands, gaps) {
  if (failed(commands)) return panel("Commands", unlessFailed(commands));
  if (commands.length === 0) return [];
  const rows = commands.map((entry) => [mono(`${entry.name} ${entry.arguments}`), entry.permission, entry.help]);
  return [
    commands.filter((entry) => entry.replies).map((entry) => tablePanel(app, entry, gaps)),
    panel("Commands", table("Command|Permission|Description", rows),
      { commands: [command("Run", "apps", "call", ...operands(app, "COMMAND"))] }),
  ];
}
