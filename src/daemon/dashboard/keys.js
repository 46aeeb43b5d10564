// The key browser. It presents "/" as a separator of directories.
import { attempt, list, query } from "./api.js";
import { escapeCharacter } from "./dom.js";
import { orUnknown, recordGaps } from "./gaps.js";
import {
  command, form, heading, link, mono, muted, note, operands, pager, panel, table, tiles, unlessFailed, valueBlock,
} from "./widgets.js";

const ENTRIES_SHOWN = 200;
const REQUESTS_MAX = 10;
const LAST_SUFFIX = "\u{10ffff}".repeat(32); // bytes with the value 0xff

const nameOf = (text) => mono(text.replace(/[\n\t]/g, escapeCharacter));

// Keys can be listed only in ascending order. This maps the start of each page that the user was offered
// to the start of the page before it.
const previousStarts = new Map();
const identifyPage = (prefix, after) => JSON.stringify([prefix, after]);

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
  previousStarts.set(identifyPage(prefix, after), start);
  return { entries, next: after };
}

function breadcrumbs(path) {
  const parts = path.match(/[^/]*\/|[^/]+/g) ?? [];
  return heading(link("Keys", "keys"), ...parts.map((part, i) => {
    const name = nameOf(part.replace(/\/$/, ""));
    return part.endsWith("/") ? link(name, "keys", { prefix: parts.slice(0, i + 1).join("") }) : name;
  }));
}

function directoryTable(entries, prefix, cluster) {
  const start = prefix.lastIndexOf("/") + 1;
  const rows = entries.map(({ key, isDirectory, version, changes, lease }) => {
    const name = nameOf(key.slice(start) || key);
    return isDirectory
      ? [link(name, "keys", { prefix: key }), muted("directory"), null, null, null]
      : [link(name, "key", { key }), muted("key"), version, changes, lease];
  });
  return table("Name|Type|>Version|>Changes|>Lease", rows,
    orUnknown("No keys have this prefix.", recordGaps(cluster)));
}

function directoryPager({ next }, prefix, after) {
  const page = identifyPage(prefix, after);
  return (after || next) && pager(null, "keys",
    ["First page", after && { prefix }],
    ["Previous page", previousStarts.has(page) && { prefix, after: previousStarts.get(page) }],
    ["Next page", next && { prefix, after: next }]);
}

export const keys = {
  tab: "Keys",
  load: ({ prefix = "", after }) => attempt(listDirectory(prefix, after)),
  render: (result, cluster, { prefix = "", after }) => [
    breadcrumbs(prefix),
    panel("Contents", unlessFailed(result, ({ entries }) => directoryTable(entries, prefix, cluster)), {
      aside: form("keys", "List", ["prefix", "Prefix", prefix]),
      commands: [directoryPager(result, prefix, after)],
    }),
  ],
};

function describeRecord(record, key, cluster) {
  if (!record.version) return note(orUnknown("The key does not exist.", recordGaps(cluster)));
  return [
    tiles(["Version", record.version], ["Created at index", record.created], ["Changes", record.changes],
      ["Lease", record.lease]),
    panel("Value", valueBlock(record.value), {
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
  render: (result, cluster, params) => [
    breadcrumbs(params.key ?? ""),
    unlessFailed(result, (record) => describeRecord(record, params.key, cluster)),
  ],
};
