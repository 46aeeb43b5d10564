// Navigation, periodic refresh and the indication of stale data.
//
// A view is { tab, load(params, cluster), render(data, cluster, params) }. `cluster` is the result
// of api.survey(). While no node is reachable, it has isStale set and contains no statuses.
import { ApiError, isRelayed, lacksLeader, logIn, survey } from "./api.js";
import { app, apps } from "./apps.js";
import { job } from "./cron.js";
import { h, patch } from "./dom.js";
import { events } from "./events.js";
import { describeLag } from "./gaps.js";
import { key, keys } from "./keys.js";
import { overview } from "./overview.js";
import { task } from "./task.js";
import { tasks } from "./tasks.js";
import { badge, formatTime, hrefOf, muted, note } from "./widgets.js";
import { work } from "./work.js";

const REFRESH_MS = 2000;
const DELAYED_MS = 3500; // After this time, the header shows the age of the data instead of "live".
const STALE_MS = 7000; // Data is stale after this time even if no request has failed yet.
const TICK_MS = 500; // Interval at which the age of the data is updated.
const VIEWS = new Map(Object.entries({ overview, work, job, tasks, task, apps, app, keys, key, events }));
const TABS = ["Overview", "Work", "Apps", "Keys", "Events"];

const element = (id) => document.getElementById(id);

let route; // { view, params, data }; data is undefined until it has been loaded
let cluster; // Result of the latest successful survey.
let updatedMs; // Time of the latest successful refresh.
let failure; // Error of the latest refresh, or undefined.
let timer; // Starts the next refresh.
let generation = 0; // Identifies the latest refresh.

function isStale() {
  return failure !== undefined || Date.now() - updatedMs > STALE_MS;
}

// Only a page that a node serves knows whether the nodes use HTTPS.
function listOtherDashboards() {
  const others = cluster?.nodes.filter(({ id, http }) => http && id !== cluster.contacted.id) ?? [];
  const show = (http) => (isRelayed() ? http : h("a", { href: `${location.protocol}//${http}/` }, http));
  return others.length > 0 &&
    [" Other dashboards: ", others.map(({ id, http }, i) => [i > 0 && ", ", `${id} at `, show(http)]), "."];
}

// Returns [tone, headline, explanation], or null if the data is current.
function describeBanner() {
  if (failure?.code === "denied") return ["bad", "Access denied.", failure.message];
  if (isStale()) {
    const age = cluster ? ` The data below is from ${formatTime(updatedMs)} and may be wrong.` : "";
    if (!failure) return ["warn", "Waiting for the cluster.", [age, listOtherDashboards()]];
    return ["bad", "Cannot reach the cluster.", [`Cause: ${failure.message}.${age}`, listOtherDashboards()]];
  }
  if (!cluster) return null;
  const { contacted } = cluster;
  const lag = describeLag(contacted);
  if (!lag && contacted.ready) return null;
  return ["warn", `${lag ?? `${contacted.id} is not ready`}.`, [
    `Records are read from the local copy on ${contacted.id} and may be out of date.`,
    lacksLeader(contacted) && listOtherDashboards(),
  ]];
}

function freshnessBadge() {
  const ageMs = Date.now() - updatedMs;
  if (isStale()) return badge("stale", "bad");
  return ageMs > DELAYED_MS ? badge(`${Math.floor(ageMs / 1000)} s old`, "warn") : badge("live", "good");
}

const toBanner = ([tone, headline, explanation]) =>
  h("p", { class: tone }, h("strong", {}, headline), " ", explanation);

function renderFrame() {
  const banner = describeBanner();
  document.title = [route.view.tab, cluster?.contacted.cluster, "moonkeeper"].filter(Boolean).join(" · ");
  document.body.classList.toggle("stale", isStale());
  patch(element("banner"), banner && toBanner(banner));
  patch(element("tabs"), TABS.map((tab) =>
    h("a", { href: hrefOf(tab.toLowerCase()), "aria-current": tab === route.view.tab && "page" }, tab)));
  patch(element("connection"), cluster && [
    muted(`${cluster.contacted.cluster} via ${cluster.contacted.id}`),
    freshnessBadge(),
  ]);
}

function withoutLiveState({ contacted, nodes }) {
  return { contacted, nodes: nodes.map((node) => ({ ...node, status: null })), statuses: [], isStale: true };
}

function render() {
  renderFrame();
  if (route.data === undefined) {
    patch(element("view"), note(isStale() ? "No data is available." : "Loading…"));
  } else {
    const shown = isStale() ? withoutLiveState(cluster) : cluster;
    patch(element("view"), route.view.render(route.data, shown, route.params));
  }
}

async function refresh() {
  const current = ++generation;
  clearTimeout(timer);
  try {
    const fresh = await survey();
    const data = await route.view.load(route.params, fresh);
    if (current !== generation) return;
    cluster = fresh;
    route.data = data;
    updatedMs = Date.now();
    failure = undefined;
  } catch (error) {
    if (current !== generation) return;
    if (!(error instanceof ApiError)) console.error(error);
    failure = error;
  }
  if (!document.hidden) timer = setTimeout(refresh, REFRESH_MS);
  render();
}

async function navigate() {
  const [, name, query] = location.hash.match(/^#?([^?]*)\??(.*)$/s);
  const params = Object.fromEntries(new URLSearchParams(query));
  if (name === "login") {
    history.replaceState(null, "", hrefOf("overview"));
    await logIn(params.code).catch(() => {}); // The next request reports a missing session.
  }
  const view = VIEWS.get(name) ?? overview;
  if (route && view !== route.view) {
    element("view").replaceChildren();
    element("view").focus({ preventScroll: true });
    scrollTo(0, 0);
  }
  route = { view, params };
  renderFrame();
  await refresh();
}

document.addEventListener("submit", (event) => {
  event.preventDefault();
  location.hash = hrefOf(event.target.dataset.view, Object.fromEntries(new FormData(event.target)));
});
document.addEventListener("change", ({ target }) => {
  if (target.matches("select")) target.form.requestSubmit();
});
document.addEventListener("click", async ({ target }) => {
  if (!target.matches("[data-copy]")) return;
  await navigator.clipboard.writeText(target.previousSibling.textContent);
  target.textContent = "Copied"; // The next refresh restores the label.
});
// A link in a list can replace that list, which is then read from its top.
document.addEventListener("click", ({ target }) => {
  const panel = target.closest(":is(.pager, td) a")?.closest(".panel");
  if (panel?.getBoundingClientRect().top < 0) panel.scrollIntoView();
});
document.addEventListener("visibilitychange", () => {
  if (!document.hidden) refresh();
});
addEventListener("hashchange", navigate);
setInterval(() => {
  if (!route) return;
  if (isStale()) render();
  else renderFrame();
}, TICK_MS);
navigate();
