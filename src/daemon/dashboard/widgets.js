// Formatting and the components that several views share.
import { failed } from "./api.js";
import { escapeBytes, h, toText } from "./dom.js";

export const NONE = "–";

const VALUE_CHARACTERS_MAX = 100000;

const SECOND_MS = 1000;
const MINUTE_MS = 60 * SECOND_MS;
const HOUR_MS = 60 * MINUTE_MS;
const DAY_MS = 24 * HOUR_MS;

const TONES = new Map(Object.entries({
  good: "ok done running leader current on healthy",
  warn: "warning queued assigned skipped missed backoff starting trial candidate pre_candidate " +
    "paused held canceled interrupted restarting unconfirmed draining stopping retrying returned",
  bad: "error critical failed timeout killed unreachable missing given_up failing vacant unhealthy outdated",
}).flatMap(([tone, words]) => words.split(" ").map((word) => [word, tone])));

export const toneOf = (state) => TONES.get(state) ?? "plain";

// ---- formatting ----------------------------------------------------------------------------------

export const plural = (count, noun) => `${count} ${noun}${count === 1 ? "" : "s"}`;

export function formatDuration(ms) {
  if (!Number.isFinite(ms)) return NONE;
  if (ms < SECOND_MS) return `${Math.round(ms)} ms`;
  if (ms < MINUTE_MS) return `${(ms / SECOND_MS).toFixed(ms < 10 * SECOND_MS ? 1 : 0)} s`;
  if (ms < 2 * HOUR_MS) return `${Math.floor(ms / MINUTE_MS)} min`;
  if (ms < 2 * DAY_MS) return `${Math.floor(ms / HOUR_MS)} h`;
  return `${Math.floor(ms / DAY_MS)} d`;
}

export function formatBytes(bytes) {
  const exponent = Math.min(3, Math.floor(Math.log2(Math.max(bytes, 1)) / 10));
  return `${Number((bytes / 1024 ** exponent).toFixed(1))} ${["B", "KiB", "MiB", "GiB"][exponent]}`;
}

const dayFormat = new Intl.DateTimeFormat("en-US", { month: "short", day: "numeric" });
const timeFormat = new Intl.DateTimeFormat("en-US",
  { hourCycle: "h23", hour: "2-digit", minute: "2-digit", second: "2-digit", timeZoneName: "short" });

/** Formats a Unix time in the browser's time zone, and names the zone. Omits the date if it is today. */
export function formatTime(ms) {
  const date = new Date(Number.isFinite(ms) && ms > 0 ? ms : NaN);
  if (Number.isNaN(date.getTime())) return NONE;
  const time = timeFormat.format(date);
  return date.toDateString() === new Date().toDateString() ? time : `${dayFormat.format(date)} ${time}`;
}

/**
 * Quotes a word for bash and zsh, so that a copied command cannot be subverted by a name. Other
 * shells disagree about backslashes before a quote, so the quoted text never contains that sequence.
 */
export function quote(word) {
  if (/^[\w@%+:,./-]+$/.test(word)) return word;
  if (toText(word) === word && !/[\n\t\\]/.test(word)) return `'${word.replaceAll("'", "'\\''")}'`;
  return `$'${word.replace(/[^ -~]|['\\!]/gu, escapeBytes)}'`;
}

/** Returns the last arguments of a command. A name that starts with "-" must not become an option. */
export const operands = (...words) => (words.some((word) => word.startsWith("-")) ? ["--", ...words] : words);

// ---- components ----------------------------------------------------------------------------------

export function hrefOf(view, params = {}) {
  const query = new URLSearchParams(Object.entries(params).filter(([, value]) => value)).toString();
  return `#${view}${query && "?"}${query}`;
}

export const link = (text, view, params) => h("a", { href: hrefOf(view, params) }, text);
export const badge = (state, tone = toneOf(state)) => h("span", { class: `badge ${tone}` }, state ?? NONE);
export const mono = (text) => h("code", {}, text);
export const muted = (...text) => h("span", { class: "muted" }, text);
export const nowrap = (...text) => h("span", { class: "nowrap" }, text);
export const note = (...text) => h("p", { class: "note" }, text);
export const time = (ms) => nowrap(formatTime(ms));
export const block = (text) => h("pre", { tabindex: 0 }, text);
export const details = (summary, ...body) => h("details", {}, h("summary", {}, summary), body);

/** Shows a string as it is, and any other value as JSON. */
export function valueBlock(value) {
  const text = typeof value === "string" ? value : JSON.stringify(value ?? null, null, 2);
  return [
    block(text.slice(0, VALUE_CHARACTERS_MAX)),
    text.length > VALUE_CHARACTERS_MAX && note(`Only the first ${VALUE_CHARACTERS_MAX} characters are shown.`),
  ];
}

/**
 * Creates the links to other pages of a list, from [text, parameters] entries. An entry without
 * parameters is omitted. The links have keys, so that each keeps the focus when the others change.
 */
export function pager(position, view, ...entries) {
  return h("nav", { class: "choices pager", "aria-label": "Pages" }, muted(position), entries.map(([text, params]) =>
    params && h("a", { href: hrefOf(view, params), "data-key": text }, text)));
}

export const heading = (...parts) =>
  h("h1", {}, parts.map((part, i) => [i > 0 && h("span", { class: "separator" }, "/"), part]));

/** Shows the CLI command for an action. `words` are its arguments, which this function quotes. */
export function command(label, ...words) {
  if (words.some((word) => word.includes("\0"))) return null; // A shell would shorten the name.
  return h("div", { class: "command" }, muted(label),
    h("code", {}, ["moonkeeper", ...words.map(quote)].join(" ")),
    navigator.clipboard &&
      h("button", { type: "button", "data-copy": "", "aria-label": `Copy: ${label}` }, "Copy"));
}

export function panel(title, body, { aside, commands = [] } = {}) {
  const footer = commands.filter(Boolean);
  return h("section", { class: "panel", "aria-label": title },
    h("div", { class: "panel-head" }, h("h2", {}, title), aside),
    body,
    footer.length > 0 && h("div", { class: "panel-foot" }, footer));
}

/** Returns render(result), or an explanation if the result of api.attempt() is an error. */
export function unlessFailed(result, render) {
  if (!failed(result)) return render(result);
  return note(result.code === "denied" ? "Not permitted: " : "Not available: ", result.message);
}

/**
 * Creates a table, or a note if there are no rows.
 * @param columns Titles separated by "|". A title that starts with ">" is aligned to the right.
 * @param rows Arrays of cells. See also keyed().
 */
export function table(columns, rows, empty) {
  if (rows.length === 0) return note(empty);
  const titles = columns.split("|");
  const labels = titles.map((title) => title.replace(/^>/, ""));
  const align = (i) => ({ class: titles[i].startsWith(">") && "number" });
  // A narrow window has no room for columns, and shows each cell that has a value with its label.
  const toCell = (cell, i) =>
    h("td", { ...align(i), "data-label": (cell ?? "") !== "" && labels[i] }, cell ?? NONE);
  return h("div", { class: "scroll" }, h("table", {},
    h("thead", {}, h("tr", {}, labels.map((label, i) => h("th", align(i), label)))),
    h("tbody", {}, rows.map((row) => h("tr", { "data-key": row.key }, row.map(toCell))))));
}

/** Identifies a row, so that it keeps its state when other rows are added or removed. */
export const keyed = (key, row) => Object.assign(row, { key });

/** Creates a row of figures from [label, value, detail, tone] entries. */
export function tiles(...entries) {
  return h("dl", { class: "tiles" }, entries.map(([label, value, detail, tone]) =>
    h("div", {}, h("dt", {}, label), h("dd", { class: `figure ${tone ?? ""}` }, value ?? NONE),
      h("dd", { class: "muted" }, detail))));
}

function field([name, label, value = "", choices]) {
  if (!label) return h("input", { type: "hidden", name, value });
  const toOption = (choice) => h("option", { value: choice, selected: choice === value }, choice || "all");
  return h("label", {}, muted(label), choices
    ? h("select", { name }, ["", ...choices].map(toOption))
    : h("input", { name, value, autocomplete: "off", spellcheck: "false" }));
}

/**
 * Creates a form that opens a view with its fields as parameters. Fields are [name, label, value,
 * choices]. A field without a label is hidden, and one without choices accepts any text.
 */
export const form = (view, action, ...fields) =>
  h("form", { "data-view": view }, fields.map(field), h("button", {}, action));
