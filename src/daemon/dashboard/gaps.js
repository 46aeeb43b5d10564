// The page never says that something is absent or healthy if it could not ask. A gap is a clause that
// says why an answer may be incomplete. The rules are those of lua/moonkeeper/cli/survey.lua.
import { hasProblem, lacksLeader } from "./api.js";
import { note, table } from "./widgets.js";

const STALE = "this page has no current data";
// The problems of a node whose state may be older than the cluster's, although it has a leader.
const BEHIND = ["apply_stalled", "catching_up", "disk_full", "quarantined", "stuck"];

const clauses = new Intl.ListFormat("en-US");

/** Returns why a node's copy of the replicated state may be out of date, or null. */
export function describeLag(status) {
  if (lacksLeader(status)) return `${status.id} cannot reach a leader`;
  return hasProblem(status, ...BEHIND) ? `${status.id} does not apply the log` : null;
}

export const isStartingApps = (status) => status.deployed_apps && status.is_starting_apps;

function describeAppGap(status) {
  if (isStartingApps(status)) return `${status.id} has not started the deployed apps`;
  if (status.apps.some((app) => app.unlisted_work?.singletons)) return `${status.id} has not listed all its work`;
  return describeLag(status);
}

function listNodeGaps({ isStale, nodes }, describe) {
  if (isStale) return [STALE];
  return nodes.map(({ id, status }) => (status ? describe(status) : `${id} is unreachable`)).filter(Boolean);
}

/** Returns the gaps of an answer from the contacted node's copy of the replicated state. */
export const recordGaps = ({ isStale, contacted }) => [isStale ? STALE : describeLag(contacted)].filter(Boolean);

/** Returns the gaps of an answer about the apps and the work that each node runs. */
export const appGaps = (cluster) => listNodeGaps(cluster, describeAppGap);

const hasPendingChecks = (status) => status.apps.some((app) => app.pending_checks?.count > 0);

/** Returns the gaps of the verdict that there are no problems. */
export const healthGaps = (cluster) => listNodeGaps(cluster, (status) =>
  describeAppGap(status) ?? (hasPendingChecks(status) ? `${status.id} has not finished its first checks` : null));

/** Returns the gaps of an answer to which each node contributes even without a leader. */
export const memberGaps = (cluster) => listNodeGaps(cluster, () => null);

/** Returns a statement that something is absent, unless there are gaps. */
export const orUnknown = (statement, gaps) =>
  (gaps.length > 0 ? `Unknown, because ${clauses.format(gaps)}.` : statement);

export const gapNote = (gaps) => gaps.length > 0 && note(`This may be incomplete, because ${clauses.format(gaps)}.`);

/** Like table(), for rows that several nodes contribute. */
export const partialTable = (columns, rows, empty, gaps) =>
  [table(columns, rows, orUnknown(empty, gaps)), rows.length > 0 && gapNote(gaps)];
