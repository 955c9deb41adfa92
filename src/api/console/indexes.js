"use strict";

// The indexes in the Search view: a list of those that the user may read, and the schema of one.

/** How often the list is loaded while no index is being built, in milliseconds. */
const INDEXES_POLL_MS = 10_000;

/** The indexes of one database, and when to load them again. */
const catalog = { db: null, indexes: [], error: null, requests: 0, dueAt: Infinity };

/** The index that the address names; undefined for an alias or an unknown name. */
const chosenIndex = () => catalog.indexes.find(({ name }) => name === search.index);

/** Loads the list again if it is visible and due. Each index costs a request to every shard. */
function pollIndexes() {
  if (!byId("query").hidden && Date.now() >= catalog.dueAt) loadIndexes();
}

/** Loads and shows the list. After an error, the last list of the same database stays. */
async function loadIndexes() {
  const request = (catalog.requests += 1);
  const { db } = search;
  catalog.dueAt = Infinity;

  const loaded = { db, indexes: db === catalog.db ? catalog.indexes : [], error: null };
  try {
    const response = await send("GET", "indexes", { db });
    loaded.indexes = (await response.json()).indexes;
  } catch (error) {
    loaded.error = error;
  }
  if (request !== catalog.requests) return;

  // The server logs each refusal, so a user without the right doesn't poll.
  const isBuilding = loaded.indexes.some(({ info }) => info?.progress < 1);
  if (loaded.error?.kind !== "forbidden") catalog.dueAt = Date.now() + (isBuilding ? 0 : INDEXES_POLL_MS);
  Object.assign(catalog, loaded);
  showIndexes();
}

function showIndexes() {
  const { indexes, error } = catalog;
  const columns = ["Name", "On", "Documents", "Memory", "Indexed", "Errors"];
  show(byId("indexes"), indexes.length ? table(columns, indexes.map(indexCells)) : []);

  const hint = indexes.length ? "" : "This database has no index that you may read. FT.CREATE creates one.";
  show(byId("indexes-state"), error ? `The indexes can't be listed: ${error.message}.` : hint);
  byId("indexes-state").className = error ? "error" : "quiet";

  const chosen = chosenIndex();
  show(byId("schema"), chosen ? indexDetails(chosen) : []);
}

function indexCells({ name, info }) {
  const href = searchRoute({ db: catalog.db, index: name });
  const link = element("a", { href, "aria-current": name === search.index && "true" }, readable(name));
  if (!info) return [link, "–", "–", "–", element("span", { class: "error" }, "unavailable"), "–"];

  const { on, documents, memory, progress, failures } = info;
  const percent = `${Math.floor(progress * 100)}%`;
  return [
    link,
    on,
    EXACT.format(documents),
    formatBytes(memory),
    progress < 1 ? [element("progress", { value: progress }), percent] : percent,
    element("span", { class: failures > 0 && "error" }, EXACT.format(failures)),
  ];
}

/** The keys that an index covers, its last indexing error, and its schema. */
function indexDetails({ name, info, error }) {
  const title = element("h2", {}, readable(name));
  if (!info) return [title, element("p", { class: "error" }, sentence(error))];

  const patterns = info.prefixes.map((prefix) => `${prefix}*`).join(", ");
  const scope = `Covers ${patterns}${info.filter ? ` where ${info.filter}` : ""}`;
  const columns = ["Field", "Type", info.on === "JSON" ? "Path" : "Hash field", "Options"];
  return [
    title,
    element("p", { class: "quiet" }, readable(scope)),
    info.last_failure && failureNote(info.last_failure),
    table(columns, info.fields.map(fieldCells)),
  ];
}

function failureNote({ key, error }) {
  return element("p", { class: "error" }, "Last indexing error, in ", keyLink(key), `: ${readable(error)}`);
}

function fieldCells({ name, type, identifier, options, flags }) {
  const given = Object.entries(options).filter(([, value]) => value !== "");
  const settings = [...flags, ...given.map(([option, value]) => `${option}=${value}`)].join(" ");
  return [readable(name), type, readable(identifier), element("span", { class: "quiet" }, readable(settings))];
}

/** A link to a key in the Data view. */
function keyLink(key) {
  return element("a", { href: dataRoute({ db: databaseOf(key), prefix: "", key }) }, nameOf(key));
}
