"use strict";

// The Search view: the first hits of a query on an index.

/** The number of searches so far. Only the response to the last one is shown. */
let searches = 0;

async function runQuery() {
  const request = (searches += 1);
  const db = Number(byId("index-database").value);
  const query = { db, index: byId("index").value, query: byId("query-text").value || "*", limit: PAGE_KEYS };
  try {
    const response = await send("GET", "search", query);
    const { total, hits } = jsonMembers(await response.text());
    if (request !== searches) return;
    const rows = jsonParts(hits).map((hit) => hitRow(db, hit));
    const cut = rows.length < Number(total) ? `; these are the first ${rows.length}` : "";
    showHits(rows, "quiet", `${plural(Number(total), "hit")}${cut}.`);
  } catch (error) {
    if (request === searches) showHits([], "error", sentence(error.message));
  }
}

function showHits(rows, style, state) {
  show(byId("hits"), rows);
  show(byId("hits-state"), state);
  byId("hits-state").className = style;
}

/** A hit, with a link to its key in the Data view. */
function hitRow(db, text) {
  const hit = jsonMembers(text);
  const key = JSON.parse(hit.key);
  return element(
    "li",
    {},
    element("a", { class: "key", href: dataRoute({ db, prefix: "", key }) }, nameOf(key)),
    element("span", { class: "preview" }, readable((hit.value ?? hit.fields).slice(0, PREVIEW_CHARS))),
  );
}

for (let db = 0; db < DATABASES; db += 1) byId("index-database").append(new Option(db, db));
byId("query-form").addEventListener("submit", (event) => {
  event.preventDefault();
  runQuery();
});
