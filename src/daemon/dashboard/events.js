// The event history.
import { attempt, listEvents } from "./api.js";
import { h } from "./dom.js";
import { memberGaps, partialTable } from "./gaps.js";
import { badge, command, form, formatTime, heading, muted, nowrap, panel, time, toneOf, unlessFailed } from "./widgets.js";

/** Lists events, newest first. */
export function eventTable(events, cluster) {
  return partialTable("Time|Event|Node|Description", [...events].reverse().map((event) => [
    time(event.time_ms),
    badge(event.kind.replaceAll("_", " "), toneOf(event.severity)),
    nowrap(event.nodes.join(", ")),
    h("span", { class: "prose" }, event.message,
      event.count > 1 && muted(` (the latest of ${event.count} similar events since ${formatTime(event.first_ms)})`)),
  ]), "There are no events.", memberGaps(cluster));
}

export const events = {
  tab: "Events",
  load: () => attempt(listEvents()),
  render: (result, cluster, { app }) => [
    heading("Events"),
    panel("History", unlessFailed(result, (all) =>
      eventTable(all.filter((event) => !app || event.app === app), cluster)), {
      aside: form("events", "Filter", ["app", "App", app]),
      commands: [command("Follow", "events", "-f", ...(app ? ["--app", app] : []))],
    }),
  ],
};
