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
    history.replaceState(null, "", route);
    return;
  }
  route = location.hash || "#/cluster";
  for (const other of Object.keys(VIEWS)) {
    byId(other).hidden = other !== view;
    byId(`to-${other}`).ariaCurrent = other === view ? "page" : null;
  }
  // Each view keeps its place while another one is shown.
  byId(`to-${view}`).href = route;
  VIEWS[view](parameters);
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
  const options = { signal: AbortSignal.timeout(POLL_TIMEOUT_MS) };
  pollIndexes();
  const [cluster] = await Promise.allSettled([
    send("GET", "cluster", { timeout: "2s" }, options).then((response) => response.json()),
    pollTelemetry(options),
    pollSlowLog(options),
    pollClients(options),
  ]);
  const isOffline = cluster.reason?.status === 0;
  showOffline(isOffline);
  if (cluster.value) showCluster(cluster.value);
  else if (!isOffline) showNoCluster(cluster.reason);
  return cluster.value?.groups.length ?? 1;
}

function showOffline(isOffline) {
  if (!isOffline) answeredAt = Date.now();
  document.body.classList.toggle("offline", isOffline);
  byId("offline").hidden = !isOffline;
  const age = answeredAt ? ` What you see is from ${CLOCK.format(answeredAt)}.` : "";
  show(byId("offline"), `This coordinator does not respond.${age}`);
}

window.addEventListener("hashchange", navigate);
document.addEventListener("visibilitychange", poll);
navigate();
poll();
