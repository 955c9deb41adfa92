"use strict";

// The Live view: changes of keys as they happen.

/** The changes that are kept and shown. */
const CHANGES_MAX = 200;

/** What Redis calls a change that names no other cause. */
const KEYSPACE_EVENTS = { put: "set", delete: "del", expire: "expired" };

/** The running watch, or null. */
let watching = null;
/** The newest changes first: their kinds and the text of their data. */
let changes = [];
/** How many changes have arrived, and how many of them are shown. */
let arrived = 0;
let shown = 0;
let isPaused = false;

function showLive(parameters) {
  const prefix = parameters.get("prefix") ?? "";
  if (watching?.prefix === prefix && watching.state !== "refused") return;
  if (byId("watch-prefix").value !== prefix) byId("watch-prefix").value = prefix;
  watching?.stop();
  changes = [];
  arrived = shown = 0;
  show(byId("changes"));
  const stop = watchKeys(prefix, { onChange: addChange, onGap: showGap, onState: showWatchState });
  watching = { prefix, stop, state: "lost" };
  showWatchState("opening");
}

function addChange(kind, data) {
  if (arrived === shown && !isPaused) requestAnimationFrame(showChanges);
  arrived += 1;
  changes.unshift({ kind, data });
  changes.length = Math.min(changes.length, CHANGES_MAX);
  if (isPaused) showWatchState();
}

/** Adds the changes that have arrived since the last frame. */
function showChanges() {
  const news = changes.slice(0, arrived - shown).map(changeRow);
  shown = arrived;
  byId("changes").prepend(...news);
  while (byId("changes").childElementCount > CHANGES_MAX) byId("changes").lastChild.remove();
  showWatchState();
}

function showGap() {
  const text = "Changes are missing here, because the connection was lost for too long.";
  byId("changes").prepend(element("li", { class: "gap error" }, text));
}

function changeRow({ kind, data }) {
  const { key, preview, written, cause } = listedItem(data);
  const href = dataRoute({ db: databaseOf(key), prefix: "", key });
  return element(
    "li",
    { class: kind },
    element("time", {}, CLOCK.format(written)),
    element("span", { class: "kind" }, cause ?? KEYSPACE_EVENTS[kind]),
    element("a", { class: "key", href, title: nameOf(key) }, fullNameOf(key)),
    element("span", { class: "preview" }, preview),
  );
}

function showWatchState(state = watching?.state, error = watching?.error) {
  if (watching) Object.assign(watching, { state, error });
  const waiting = arrived - shown;
  const text = {
    opening: "Connecting…",
    lost: `${sentence(error?.message ?? "the connection is lost")} Trying again…`,
    refused: error && sentence(error.message),
    open: isPaused
      ? `Paused. ${plural(waiting, "new change")}.`
      : arrived
        ? `${plural(arrived, "change")} since you opened this view.`
        : "Waiting for changes…",
  }[state];
  byId("watch-state").className = state === "open" || state === "opening" ? "quiet" : "error";
  show(byId("watch-state"), text);
}

byId("pause").addEventListener("click", () => {
  isPaused = !isPaused;
  byId("pause").textContent = isPaused ? "Continue" : "Pause";
  byId("pause").setAttribute("aria-pressed", isPaused);
  if (isPaused) showWatchState();
  else showChanges();
});
onSearch(byId("watch"), () => {
  replaceRoute(`#/live?${new URLSearchParams({ prefix: byId("watch-prefix").value })}`);
});
