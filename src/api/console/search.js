"use strict";

// The Search view: a query on an index. The address has the query, the order and the page.

const PAGE_HITS = 25;

/** The search that the address names. */
let search = {};
/** The number of searches so far. Only the response to the last one is shown. */
let searches = 0;

/** The address of a search. Empty parameters are left out. */
function searchRoute(wanted) {
  const query = new URLSearchParams(Object.entries(wanted).filter(([, value]) => value)).toString();
  return `#/query${query && `?${query}`}`;
}

/** Shows the indexes, and runs the search that the address names. */
async function showSearch(parameters) {
  const request = (searches += 1);
  const previous = search;
  search = {
    db: Number(parameters.get("db")) || 0,
    index: parameters.get("index") ?? "",
    query: parameters.get("query") ?? "",
    sort: parameters.get("sort") ?? "",
    reverse: parameters.has("reverse"),
    offset: Number(parameters.get("offset")) || 0,
  };
  byId("index-database").value = search.db;
  byId("index").value = search.index;
  byId("query-text").value = search.query;

  const isSameIndex = search.db === previous.db && search.index === previous.index;
  if (!isSameIndex) showHits([], 0);
  byId("hits").ariaBusy = "true";
  sayOfHits(search.index ? "Searching…" : "", "late");

  // The schema decides which fields the search must return.
  if (!isSameIndex || catalog.db !== search.db || !chosenIndex()) await loadIndexes();
  if (request === searches && search.index) runQuery(request);
}

async function runQuery(request) {
  const { db, index, query, sort, reverse, offset } = search;
  const info = chosenIndex()?.info;
  const order = sort ? { sort_by: sort, reverse } : {};
  const parameters = new URLSearchParams({ db, index, query: query || "*", ...order, offset, limit: PAGE_HITS });
  for (const path of returnedPaths(info)) parameters.append("field", path);

  try {
    const response = await send("GET", "search", parameters);
    const body = jsonMembers(await response.text());
    if (request === searches) showHits(jsonParts(body.hits).map(parseHit), Number(body.total), info);
  } catch (error) {
    if (request !== searches) return;
    showHits([], 0);
    sayOfHits(sentence(error.message), "error");
  }
}

function showHits(hits, total, info) {
  show(byId("hits"), hits.length ? hitTable(hits, info) : []);
  byId("hits").ariaBusy = null;

  const isComplete = hits.length === total;
  const end = search.offset + hits.length;
  const range = hits.length ? `${EXACT.format(search.offset + 1)} to ${EXACT.format(end)}` : "None";
  sayOfHits(`${isComplete ? "" : `${range} of `}${plural(total, "hit")}.`, "quiet");
  Object.assign(byId("previous-hits"), { hidden: isComplete, disabled: search.offset === 0 });
  Object.assign(byId("next-hits"), { hidden: isComplete, disabled: end >= total });
}

function sayOfHits(text, kind) {
  show(byId("hits-state"), text);
  byId("hits-state").className = kind;
}

/** Goes to a search. If that is the current one, it runs again. */
function openSearch(wanted) {
  const address = searchRoute(wanted);
  if (address !== location.hash) history.pushState(null, "", address);
  navigate();
}

for (let db = 0; db < DATABASES; db += 1) byId("index-database").append(new Option(db, db));
byId("index-database").addEventListener("change", ({ target }) => openSearch({ db: Number(target.value) }));
byId("query-form").addEventListener("submit", (event) => {
  event.preventDefault();
  const index = byId("index").value;
  const kept = index === search.index ? search : { db: search.db };
  openSearch({ ...kept, index, query: byId("query-text").value, offset: 0 });
});
for (const [id, step] of [
  ["previous-hits", -PAGE_HITS],
  ["next-hits", PAGE_HITS],
]) {
  byId(id).addEventListener("click", () => openSearch({ ...search, offset: Math.max(0, search.offset + step) }));
}
