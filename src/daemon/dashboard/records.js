// Helpers for the records of the bundled scripts, which scripts/*.md describe. Users can write
// them, so any field can be missing or have another type.
import { h, toText } from "./dom.js";
import { quote } from "./widgets.js";

export const prefixOf = (params, script) => params[script] || script;

/** Returns the arguments that make a CLI command use the same queue as the view. */
export function prefixFlag(params, script) {
  if (!params[script]) return [];
  return [script === "tasks" ? "--queue" : "--prefix", params[script]];
}

export const commandLine = (argv) => (Array.isArray(argv) ? argv.map(toText).map(quote).join(" ") : null);

function describeExit(signal, code) {
  if (signal) return `signal ${toText(signal)}`;
  return Number.isFinite(code) ? `exit code ${code}` : null;
}

/** Returns how a process ended, or null. */
export const describeResult = ({ reason, err, error, signal, code }) =>
  reason ?? err ?? error ?? describeExit(signal, code);

/** Shows the stored output of a run, scrolled to its end. */
export const outputBlock = (output) => h("pre", { class: "tail", tabindex: 0 }, h("span", {}, output));

// A node that has failed or has no leader cannot record that its work has stopped.
export function confirmState(state, node, { leader, statuses }) {
  const isConfirmed = leader && statuses.some((status) => status.id === node && status.ready);
  return state === "running" && !isConfirmed ? "unconfirmed" : state;
}
