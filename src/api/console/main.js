"use strict";

// The address bar, and the regular requests for the state of the cluster.

/** The pause between two requests for the state of the cluster, in milliseconds. */
const POLL_MS = 1000;
/** Larger clusters are asked less often: this many groups a second. */
const POLLED_GROUPS = 50;
/** The longest wait for an answer, in milliseconds. */
const POLL_TIMEOUT_MS = 4000;

const VIEWS = {
  cluster: () => {},
  data: showData,
  query: showSearch,
  live: showLive,
  commands: showCommandLine,
  clients: () => pollClients(),
};

/** The address that is shown. */
let route = "";
let isPolling = false;
/** When the coordinator answered last; null if it never has. */
let answeredAt = null;

/** Shows the view that the address names, such as `#/data?prefix=user:`. */
async function navigate() {
  const [, name, query] = location.hash.match(/^#\/(\w+)\??(.*)$/) ?? [];
  const view = Object.hasOwn(VIEWS, name) ? name : "cluster";
  const parameters = new URLSearchParams(query);
  if (view === "data" && keyOf(parameters) !== openedKey && !(await canLeave())) {
    // Show the old address again, so that the fields of its view match it.
    replaceRoute(route);
    return;
  }
  route = location.hash || "#/cluster";
  const isEntering = byId(view).hidden;
  for (const other of Object.keys(VIEWS)) {
    byId(other).hidden = other !== view;
    byId(`to-${other}`).ariaCurrent = other === view ? "page" : null;
  }
  // Each view keeps its place while another one is shown.
  byId(`to-${view}`).href = route;
  VIEWS[view](parameters, isEntering);
}

/** Loads all views anew, because another user may see more or less. */
function reloadViews() {
  watching?.stop();
  watching = null;
  commandDocs = null;
  maySeeSlowLog = true;
  catalog.db = null;
  byId("data").hidden = true;
  navigate();
}

/** Changes the address without a new entry in the history. */
function replaceRoute(address) {
  history.replaceState(null, "", address);
  navigate();
}

/** Asks for the state of the cluster again and again while the page is visible. */
async function poll() {
  if (isPolling) return;
  isPolling = true;
  while (!document.hidden) {
    const groups = await pollOnce();
    const pause = POLL_MS * Math.max(1, groups / POLLED_GROUPS);
    await new Promise((resolve) => setTimeout(resolve, pause));
  }
  isPolling = false;
}

/** Shows the current state, and returns the number of groups. */
async function pollOnce() {
  const options = { timeout: POLL_TIMEOUT_MS };
  pollIndexes();
  // If the user must sign in, only this request is refused.
  const [user] = await Promise.allSettled([pollUser(options)]);
  if (user.reason?.kind === "unreachable") {
    showOffline(user.reason);
    return 1;
  }

  const [cluster, telemetry] = await Promise.allSettled([
    send("GET", "cluster", { timeout: "2s" }, options).then((response) => response.json()),
    pollTelemetry(options),
    pollSlowLog(options),
    pollClients(options),
  ]);
  const error = cluster.reason;
  if (cluster.value) await showCluster(cluster.value);
  else if (error.kind === "unavailable") showNoCluster(error);
  showOffline(error?.kind === "unavailable" ? undefined : error);
  if (telemetry.reason) showCharts({ isCurrent: false });
  return cluster.value?.groups.length ?? 1;
}

/** Says why the page can't be updated, or that it can again. */
function showOffline(error) {
  if (!error) answeredAt = Date.now();
  document.body.classList.toggle("offline", Boolean(error));
  byId("offline").hidden = !error;
  if (!error) return;

  const age = answeredAt ? ` What you see is from ${CLOCK.format(answeredAt)}.` : "";
  const cause = error instanceof RequestError ? error : RequestError.silence();
  show(byId("offline"), `${sentence(cause.message)}${age}`);
  showCharts({ isCurrent: false });
}

window.addEventListener("hashchange", navigate);
document.addEventListener("visibilitychange", poll);
setInterval(countDown, 1000);

// Credentials in the address would stay in the history, and the server ignores them here.
const pageUrl = new URL(document.URL);
if (pageUrl.username || pageUrl.password) location.replace(location.origin + location.pathname + location.hash);

navigate();
poll();
