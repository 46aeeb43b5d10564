// Read-only access to the cluster. src/daemon/dashboard.c lists the permitted requests.

const TIMEOUT_MS = 8000;
const PAGE_KEYS = 1000;
const PAGES_MAX = 100;
const SESSION_ITEM = "moonkeeper-session";

/** A failed request. `code` is an error code of the RPC API, or "offline" if nothing replied. */
export class ApiError extends Error {
  constructor(code, message) {
    super(message);
    this.code = code;
  }
}

// A 64-bit integer in a stored value would be rounded. Most browsers can preserve its text instead.
function keepLargeIntegers(_, value, context) {
  const isLarge = Number.isInteger(value) && !Number.isSafeInteger(value);
  return isLarge && JSON.rawJSON ? JSON.rawJSON(context.source) : value;
}

async function send(path, method, secret) {
  let response, body;
  try {
    response = await fetch(`dashboard/${path}`, {
      method,
      headers: secret ? { Authorization: `Bearer ${secret}` } : {},
      signal: AbortSignal.timeout(TIMEOUT_MS),
    });
    body = JSON.parse(await response.text(), keepLargeIntegers);
  } catch {
    throw new ApiError("offline", "the server of this page does not respond");
  }
  if (!response.ok || body?.error?.code === "not_found") { // See dashboard_status_for().
    throw new ApiError(body?.error?.code, body?.error?.message ?? response.statusText);
  }
  return body;
}

/**
 * Exchanges the one-time code of `moonkeeper ui` for a session secret. The secret is not stored in
 * a cookie, because browsers send cookies to every port of a host.
 */
export async function logIn(code) {
  localStorage.setItem(SESSION_ITEM, (await send("session", "POST", code)).secret);
}

/** Returns true if `moonkeeper ui` serves the page, and false if a node does. */
export const isRelayed = () => localStorage.getItem(SESSION_ITEM) !== null;

/** Calls an RPC method and returns its result. Throws an ApiError. */
export function call(method, ...params) {
  const query = `method=${method}&params=${encodeURIComponent(JSON.stringify(params))}`;
  return send(`api?${query}`, "GET", localStorage.getItem(SESSION_ITEM));
}

/** Resolves to an error that the server reports instead of rejecting, so that one panel can fail. */
export function attempt(promise) {
  return promise.catch((error) => {
    if (!failed(error) || error.code === "offline") throw error;
    return error;
  });
}

/** Returns true if a result of attempt() is an error. */
export const failed = (result) => result instanceof ApiError;

let statelessId = null; // The node that served the latest survey, if it has not applied any entry.

/** Queries the node's local state, which is available without a quorum. */
export async function query(machine, name, args) {
  // The query would wait for the first entry, which a node that has restarted alone cannot apply.
  if (statelessId) throw new ApiError("busy", `${statelessId} has no state yet`);
  return call("query", machine, name, args, { read: "local" });
}

/** Returns { items, next } for the first keys with a prefix. */
export const list = (prefix, options) => query("kv", "list", { prefix, limit: PAGE_KEYS, ...options });

/** Runs a read-only command of an app on a node or, without a command, lists the app's commands. */
export async function readApp(...params) {
  const reply = await call("app_read", ...params);
  if (reply.error !== undefined) throw new ApiError("rejected", reply.error);
  return reply;
}

/** Queries the job engine. The result is empty if the engine, the queue or the kind does not exist. */
export const queryJobs = (name, args) =>
  query("mk.jobs", name, args).catch((error) => (error.code === "not_found" ? {} : Promise.reject(error)));

/** Returns the kinds, runs or IDs of all pages of a query to the job engine. */
export async function listJobs(name, args = {}) {
  const rows = [];
  let { after } = args;
  for (let pages = 0; pages < PAGES_MAX; pages++) {
    const page = await queryJobs(name, { ...args, after });
    rows.push(...(page.kinds ?? page.runs ?? page.ids ?? []));
    if (!page.next) return rows;
    after = page.next;
  }
  throw new ApiError("too_large", "there are too many records; use the CLI");
}

/** Returns { name, kind, oldest_ms } by name for the kinds of a queue that are defined or have runs. */
export async function listKinds(queue) {
  // A kind that changes during the listing appears again.
  const rows = new Map((await listJobs("kinds", { queue })).map((row) => [row.name, row]));
  return [...rows.keys()].sort().map((name) => rows.get(name))
    .filter(({ kind }) => !kind.is_removed || kind.queued + kind.running + kind.finished > 0);
}

let history = { events: [] };

/** Returns the event history, oldest first. */
export async function listEvents() {
  history = { ...history, ...(await call("events", null, history.version ?? null)) };
  return history.events;
}

export const hasProblem = (status, ...codes) => status.problems.some(({ code }) => codes.includes(code));

/** A leader that has lost its quorum keeps its role for an election timeout, but does not count. */
export const lacksLeader = (status) => status.leader === "" || hasProblem(status, "no_quorum");

const httpAddresses = new Map(); // By member. A node that has restarted may not know them yet.

/**
 * Returns the state of the cluster. Throws if no node replies.
 *   contacted  status of the node that served the request
 *   nodes      { id, client, http, status } for each member; status is null if it is unreachable
 *   statuses   statuses of the reachable members
 *   leader     status of the leader with the highest term, or undefined
 */
export async function survey() {
  const contacted = await call("status");
  statelessId = contacted.last_applied === 0 ? contacted.id : null;
  const members = contacted.members.length > 0 ? contacted.members : [contacted];
  const nodes = await Promise.all(members.map(async ({ id, client, http }) => {
    if (http) httpAddresses.set(id, http);
    const status = id === contacted.id ? contacted : await attempt(call("status", id));
    return { id, client, http: httpAddresses.get(id), status: failed(status) ? null : status };
  }));
  nodes.sort((a, b) => a.id.localeCompare(b.id));
  const statuses = nodes.map((node) => node.status).filter(Boolean);
  const [leader] = statuses.filter((status) => status.role === "leader" && !lacksLeader(status))
    .sort((a, b) => b.term - a.term);
  return { contacted, nodes, statuses, leader };
}
