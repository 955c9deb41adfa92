"use strict";

// The Data view: the keys of a database that match a pattern, one page at a time.

/** The keys of one page. */
const PAGE_KEYS = 100;
/** The most keys that the server returns at once. */
const PAGE_KEYS_MAX = 10_000;
/** A search for a rare pattern pauses after this many requests. */
const SEARCH_REQUESTS_MAX = 50;
/** The part of a value that the list shows, in characters. */
const PREVIEW_CHARS = 200;

const STALE = "This may be outdated, because a shard has lost its majority.";

/** The keys that are shown, and the scans that would find more: each a pattern and its cursor. */
const list = { db: 0, prefix: null, items: null, scans: [], requests: 0 };

/** The address of this view. Empty parameters are left out. */
function dataRoute({ db = list.db, prefix = list.prefix, ...rest } = {}) {
  const filter = { ...(Number(db) && { db }), ...(prefix && { prefix }) };
  const query = new URLSearchParams({ ...filter, ...rest }).toString();
  return `#/data${query && `?${query}`}`;
}

/** Shows the keys with a prefix, and the key or form that the address names. */
function showData(parameters, isEntering) {
  const prefix = parameters.get("prefix") ?? "";
  const key = keyOf(parameters);
  // The list and the editor always show the same database.
  const db = key ? databaseOf(key) : Number(parameters.get("db"));
  byId("database").value = db;
  if (byId("prefix").value !== prefix) byId("prefix").value = prefix;

  // A conflict of a new key is about its name in the old database.
  if (db !== list.db) byId("conflict").hidden = true;
  const isOtherList = prefix !== list.prefix || db !== list.db;
  Object.assign(list, { db, prefix });
  if (isEntering && key === openedKey) reloadData();
  else if (isEntering || isOtherList) loadKeys();

  byId("new").href = dataRoute({ new: "" });
  byId("close").href = dataRoute();
  byId("data").className = key === undefined ? "" : "open";
  openEditor(key);
  showKeys();
}

function reloadData() {
  loadKeys();
  write(reloadValue);
}

/** Updates the times to live. */
function countDown() {
  if (byId("data").hidden) return;
  if (list.items?.some(({ expires }) => expires)) showKeys();
  if (opened.version > 0) showFacts();
  if (collection?.value.type === "hash") showElements();
}

/** The key that an address opens; null for the form of a new key, undefined for none. */
function keyOf(parameters) {
  return parameters.get("key") ?? (parameters.has("new") ? null : undefined);
}

/** Loads the list again, or its next page. Answers to outdated requests are ignored. */
async function loadKeys({ more = false } = {}) {
  const request = (list.requests += 1);
  const shown = Math.min(list.items?.length ?? 0, PAGE_KEYS_MAX);
  const limit = more ? PAGE_KEYS : Math.max(PAGE_KEYS, shown);
  const scans = more ? structuredClone(list.scans) : scansFor(list.prefix);
  const items = new Map(more ? list.items.map((item) => [item.key, item]) : []);
  const wanted = items.size + limit;
  let isStale = false;
  try {
    // The server filters each page, so pages get larger while they have too few keys.
    for (let sent = 1; scans.length && items.size < wanted && sent <= SEARCH_REQUESTS_MAX; sent += 1) {
      const response = await read("keys", { db: list.db, ...scans[0], limit: Math.min(limit * sent, PAGE_KEYS_MAX) });
      const page = jsonMembers(await response.text());
      for (const item of await withStreamLengths(jsonParts(page.items).map(listedItem))) items.set(item.key, item);
      if (request !== list.requests) return;

      scans[0].cursor = JSON.parse(page.cursor);
      if (scans[0].cursor === null) scans.shift();
      isStale ||= response.headers.has("x-sage-lag");
    }
    Object.assign(list, { items: [...items.values()], scans, isStale, error: null });
  } catch (error) {
    if (request !== list.requests) return;
    if (!more) Object.assign(list, { items: [], scans: [] });
    list.error = error;
  }
  showKeys();
}

/** A text finds the keys that begin with it. If it can be a pattern, it then finds its matches, too. */
function scansFor(text) {
  const prefix = `${text.replace(/[*?[\]\\]/g, "\\$&")}*`;
  return (/[*?[]/.test(text) ? [prefix, text] : [prefix]).map((match) => ({ match, cursor: "" }));
}

/** Adds the lengths of streams that the list has only in part. */
function withStreamLengths(items) {
  const withLength = async (item) => {
    const length = item.isPartial && item.type === "stream" && (await readStream(item.key))?.length;
    return length ? { ...item, size: plural(length, "item") } : item;
  };
  return Promise.all(items.map(withLength));
}

/** An element of `GET /keys`, or the data of a change. The value stays as it is stored. */
function listedItem(text) {
  const { key, value = "", type = '"string"', page = "{}", cause = "null", ts, expires } = jsonMembers(text);
  const kind = JSON.parse(type);
  return {
    key: JSON.parse(key),
    type: kind in TABLES || kind === "document" ? kind : "string",
    size: sizeOf(kind, value, JSON.parse(page).of),
    isPartial: page !== "{}",
    preview: `${kind === "bytes" ? "base64 " : ""}${readable(value.slice(0, PREVIEW_CHARS))}`,
    cause: JSON.parse(cause),
    written: Number(ts),
    expires: Number(expires ?? 0),
  };
}

/** The elements of a collection, or the bytes of a string. */
function sizeOf(kind, json, records) {
  // The records of a stream include its consumer groups.
  if (kind === "stream" && records) return `≤ ${plural(records, "item")}`;
  if (kind in TABLES) return plural(records ?? TABLES[kind].rows(json, 0).length, "item");
  const text = json.startsWith('"') ? JSON.parse(json) : json;
  return formatBytes((kind === "bytes" ? atob(text) : new TextEncoder().encode(text)).length);
}

function showKeys() {
  if (!list.items) return;
  show(byId("keys"), list.items.map(keyRow));
  show(byId("keys-state"), listState());
  byId("keys-state").className = list.error || list.isStale ? "error" : "quiet";
  byId("more").hidden = !list.scans.length;
  byId("columns").hidden = !list.items.length;
}

function listState() {
  const { prefix, items, scans, error, isStale } = list;
  if (error) return sentence(error.message);
  if (!items.length && !scans.length)
    return prefix ? "No key matches." : "This database has no keys.";
  return `${plural(items.length, "key")}${scans.length ? " so far" : ""}.${isStale ? ` ${STALE}` : ""}`;
}

function keyRow({ key, type, size, preview, expires }) {
  const current = key === openedKey && "true";
  return element(
    "li",
    {},
    element(
      "a",
      { href: dataRoute({ key }), title: nameOf(key), "aria-current": current },
      element("span", { class: "key" }, nameOf(key)),
      element("span", { class: "kind" }, type),
      element("span", { class: "size" }, size),
      element("span", { class: "left" }, timeLeft(expires)),
      element("span", { class: "preview" }, preview),
    ),
  );
}

/** Loads the keys with the prefix in the field, and puts it into the address. */
function searchKeys() {
  const parameters = new URLSearchParams(location.hash.split("?")[1]);
  parameters.set("prefix", byId("prefix").value);
  parameters.set("db", byId("database").value);
  // The open key belongs to the old database.
  if (Number(byId("database").value) !== list.db) parameters.delete("key");
  list.prefix = null;
  replaceRoute(dataRoute(Object.fromEntries(parameters)));
}

for (let db = 0; db < DATABASES; db += 1) byId("database").append(new Option(db, db));
byId("database").addEventListener("change", () => byId("search").requestSubmit());
onSearch(byId("search"), searchKeys);
byId("more").addEventListener("click", () => loadKeys({ more: true }));
byId("reload").addEventListener("click", reloadData);
