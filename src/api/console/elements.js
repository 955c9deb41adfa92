"use strict";

// The elements of a collection, as a table with pages and a filter.

const PAGE_ROWS = 50;

/**
 * The open collection: a page of the server, the ranks at which the pages of the table began, and the
 * shown rows. `marked` is the rank of an element that was just added.
 */
let collection = null;
/** The number of page turns so far. Only the last one is shown. */
let turns = 0;

/** Prepares the table for a value, or hides it if that is no collection. */
function openElements(value) {
  const isSame = collection?.value.key === value.key && collection?.value.type === value.type;
  byId("elements").hidden = !(value.type in TABLES);
  if (!isSame) {
    byId("row-filter").value = "";
    show(byId("rows"));
  }
  if (!(value.type in TABLES)) {
    collection = null;
    return;
  }

  const count = value.page?.[2] ?? TABLES[value.type].rows(value.text, 0).length;
  const starts = isSame ? collection.starts.filter((start) => start === 0 || start < count) : [0];
  collection = { rows: [], ...(isSame && collection), value, count, starts, groups: [], marked: null };
  collection.shown = showFirstTime(collection).catch(showError);
}

async function showFirstTime(opening) {
  const stream = opening.value.type === "stream" && (await readStream(opening.value.key));
  if (collection !== opening) return;

  if (stream) Object.assign(collection, { count: stream.length, groups: stream.groups });
  showFacts();
  await turnTo(collection.starts);
}

/** Shows the page that begins at the last of these ranks. */
async function turnTo(starts, marked = null) {
  const turn = (turns += 1);
  const turned = collection;
  const filter = byId("row-filter").value.toLowerCase();
  // The first cell of a list's row is only its index.
  const searched = (cells) => (turned.value.type === "list" ? cells.slice(1) : cells);
  const matches = ({ cells }) => searched(cells).some((cell) => readable(cell).toLowerCase().includes(filter));

  const found = await findRows(turned.value, starts.at(-1), PAGE_ROWS, filter ? matches : () => true);
  if (collection !== turned || turn !== turns) return;
  if (!found) return load((await readValue(turned.value.key)) ?? noValue());

  Object.assign(collection, found, { starts, marked, isFiltered: filter !== "" });
  showElements();
  byId("rows").querySelector("[aria-current]")?.scrollIntoView({ block: "nearest" });
}

/** Shows the page with this rank, without a filter. */
function turnToRank(rank, marked) {
  byId("row-filter").value = "";
  const pages = Math.floor(Math.max(rank, 0) / PAGE_ROWS) + 1;
  return turnTo(Array.from({ length: pages }, (_, page) => page * PAGE_ROWS), marked);
}

/** Shows and marks the element that was just added with this name. */
async function showAdded(name) {
  const { value, count } = collection;
  const found = value.type !== "list" && (await findRows(value, 0, 1, ({ cells }) => cells[0] === name));
  const rank = value.type === "list" ? count - 1 : found?.rows[0]?.rank;
  if (collection?.value.key === value.key && rank !== undefined) await turnToRank(rank, rank);
}

function showElements() {
  const { value, rows, starts, end, count, isFiltered, marked } = collection;
  if (end === undefined) return;

  const isEditable = value.type in ELEMENT_EDITS && isText(value.key);
  const cells = (row, at) => [...shownCells(value.type, row), ...(isEditable ? [editButton(row, at, marked)] : [])];
  const { columns } = TABLES[value.type];
  show(byId("rows"), table(isEditable ? [...columns, ""] : columns, rows.map(cells)));
  byId("add-element").hidden = !isEditable;

  const [first, last] = [rows[0], rows.at(-1)].map((row) => EXACT.format((row?.rank ?? -1) + 1));
  const searched = `${EXACT.format(starts.at(-1) + 1)} to ${EXACT.format(end ?? count)}`;
  const state = isFiltered ? `${EXACT.format(rows.length)} found in items ${searched}` : `${first} to ${last}`;
  show(byId("rows-state"), `${state} of ${EXACT.format(count)}`);

  byId("first").disabled = byId("previous").disabled = starts.length === 1;
  byId("next").disabled = end === null;
  byId("last").disabled = end === null || isFiltered;
}

function shownCells(type, { cells, expires }) {
  const texts = cells.map(shortened);
  if (type === "hash") return [...texts, timeLeft(expires)];
  if (type !== "stream") return texts;

  const [id, ...fields] = texts;
  return [id, pairs(fields).map((pair) => pair.join(": ")).join("\n")];
}

/** The beginning of a long text, and how much is left out. */
function shortened(text) {
  const rest = text.length - EXCERPT_BYTES;
  return readable(text.slice(0, EXCERPT_BYTES)) + (rest > 0 ? `… (${plural(rest, "more character")})` : "");
}

/** Whether a text field can hold a text. It would change some line breaks, and can't show bytes. */
function fitsField(text) {
  const hasOneKindOfBreak = !text.includes("\r\n") || !/(?<!\r)\n/.test(text);
  return isText(text) && text.length <= EDIT_BYTES_MAX && !/\r(?!\n)/.test(text) && hasOneKindOfBreak;
}

function editButton({ cells, rank }, at, marked) {
  if (!cells.every(fitsField)) return element("span", { class: "quiet" }, "read-only");
  return element("button", { type: "button", "data-row": at, "aria-current": rank === marked && "true" }, "Edit");
}

for (const [id, turn] of [
  ["first", () => turnTo([0])],
  ["previous", () => turnTo(collection.starts.slice(0, -1))],
  ["next", () => turnTo([...collection.starts, collection.end])],
  ["last", () => turnToRank(collection.count - 1)],
]) {
  byId(id).addEventListener("click", () => turn().catch(showError));
}

let filterPause;
byId("row-filter").addEventListener("input", () => {
  clearTimeout(filterPause);
  filterPause = setTimeout(() => collection && turnTo([0]).catch(showError), TYPING_PAUSE_MS);
});
// Enter would submit the editor's form, and Escape would close it.
byId("row-filter").addEventListener("keydown", (event) => {
  if (event.key === "Enter") event.preventDefault();
  if (event.key === "Escape") event.stopPropagation();
});
