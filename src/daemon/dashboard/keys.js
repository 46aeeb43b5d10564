// The key browser. It presents "/" as a separator of directories.
import { attempt, list, query } from "./api.js";
import { escapeCharacter } from "./dom.js";
import {
  block, command, form, heading, link, mono, muted, note, operands, panel, table, tiles, unlessFailed,
} from "./widgets.js";

const ENTRIES_SHOWN = 200;
const REQUESTS_MAX = 10;
const VALUE_CHARACTERS_MAX = 100000;
const LAST_SUFFIX = "\u{10ffff}".repeat(32); // bytes with the value 0xff

const nameOf = (text) => mono(text.replace(/[\n\t]/g, escapeCharacter));

// Returns { entries, next }. An entry is the record of a key, or { key, isDirectory }.
async function listDirectory(prefix, start) {
  const entries = [];
  let after = start;
  for (let requests = 0; requests < REQUESTS_MAX && entries.length < ENTRIES_SHOWN; requests++) {
    const page = await list(prefix, { after, keys_only: true, limit: ENTRIES_SHOWN });
    for (const item of page.items) {
      const end = item.key.indexOf("/", prefix.length);
      const entry = end < 0 ? item : { key: item.key.slice(0, end + 1), isDirectory: true };
      if (entry.key !== entries.at(-1)?.key) entries.push(entry);
    }
    if (!page.next) return { entries };
    const last = entries.at(-1);
    after = last.isDirectory ? last.key + LAST_SUFFIX : last.key; // Skips the rest of a directory.
  }
  return { entries, next: after };
}

function breadcrumbs(path) {
  const parts = path.match(/[^/]*\/|[^/]+/g) ?? [];
  return heading(link("Keys", "keys"), ...parts.map((part, i) => {
    const name = nameOf(part.replace(/\/$/, ""));
    return part.endsWith("/") ? link(name, "keys", { prefix: parts.slice(0, i + 1).join("") }) : name;
  }));
}

function directoryTable({ entries, next }, prefix) {
  const start = prefix.lastIndexOf("/") + 1;
  const rows = entries.map(({ key, isDirectory, version, changes, lease }) => {
    const name = nameOf(key.slice(start) || key);
    return isDirectory
      ? [link(name, "keys", { prefix: key }), muted("directory"), null, null, null]
      : [link(name, "key", { key }), muted("key"), version, changes, lease];
  });
  return [
    table("Name|Type|>Version|>Changes|>Lease", rows, "No keys have this prefix."),
    next && note(link("Next page", "keys", { prefix, after: next })),
  ];
}

export const keys = {
  tab: "Keys",
  load: ({ prefix = "", after }) => attempt(listDirectory(prefix, after)),
  render: (result, _, { prefix = "" }) => [
    breadcrumbs(prefix),
    panel("Contents", unlessFailed(result, (directory) => directoryTable(directory, prefix)),
      { aside: form("keys", "List", ["prefix", "Prefix", prefix]) }),
  ],
};

function describeRecord(record, key) {
  if (!record.version) return note("The key does not exist.");
  const text = typeof record.value === "string" ? record.value : JSON.stringify(record.value ?? null, null, 2);
  return [
    tiles(["Version", record.version], ["Created at index", record.created], ["Changes", record.changes],
      ["Lease", record.lease]),
    panel("Value", block(text.slice(0, VALUE_CHARACTERS_MAX)), {
      aside: text.length > VALUE_CHARACTERS_MAX && muted(`first ${VALUE_CHARACTERS_MAX} characters`),
      commands: [
        command("Read", "kv", "get", ...operands(key)),
        command("Change", "kv", "set", ...operands(key, "VALUE")),
      ],
    }),
  ];
}

export const key = {
  tab: "Keys",
  load: (params) => attempt(query("kv", "get", { key: params.key })),
  render: (result, _, params) => [
    breadcrumbs(params.key ?? ""),
    unlessFailed(result, (record) => describeRecord(record, params.key)),
  ],
};
