"use strict";

// The elements of a collection, as a table with pages.

const PAGE_ROWS = 50;

const pairs = (items) => items.flatMap((item, at) => (at % 2 ? [] : [[item, items[at + 1]]]));
const isEntry = ([id]) => /^\d/.test(id);

/** For each type, its columns and the rows in its JSON. `from` is the rank of the first element. */
const TABLES = {
  hash: {
    columns: ["Field", "Value", "TTL"],
    rows: (json) =>
      pairs(jsonParts(json).map((part) => JSON.parse(part))).map(([name, field]) => [
        name,
        field.value ?? field,
        timeLeft(field.expires),
      ]),
  },
  list: {
    columns: ["Index", "Element"],
    rows: (json, from) => JSON.parse(json).map((text, at) => [from + at, text]),
  },
  set: { columns: ["Member"], rows: (json) => JSON.parse(json).map((member) => [member]) },
  zset: { columns: ["Member", "Score"], rows: (json) => JSON.parse(json) },
  // Its consumer groups follow the entries.
  stream: {
    columns: ["Id", "Fields"],
    rows: (json) =>
      JSON.parse(json)
        .filter(([id]) => id !== "stream")
        .map(([id, fields]) => [id, pairs(fields).map((pair) => pair.join(": ")).join("\n")]),
  },
};

/** The open collection: the server's page of it, the ranks at which shown pages began, and the shown rows. */
let collection = null;

/** The number of elements in a value that may be only the first page. */
function elementCount(type, json, all) {
  if (all) return all;
  const rows = TABLES[type].rows(json, 0);
  return (type === "stream" ? rows.filter(isEntry) : rows).length;
}

/** Shows the first elements of a value, or nothing if it is no collection. */
function openElements(value) {
  collection = value.type in TABLES ? { value, starts: [0] } : null;
  byId("elements").hidden = !collection;
  if (collection) showElements();
}

function showElements() {
  const { value, starts } = collection;
  const { columns, rows } = TABLES[value.type];
  const loaded = rows(value.text, value.page?.[0] ?? 0);
  const [from, to, all] = value.page ?? [0, loaded.length, loaded.length];
  const start = starts.at(-1);
  const end = Math.min(start + PAGE_ROWS, to);
  // A page of a stream may repeat the group and the consumer of its first pending entry.
  const shown = loaded.slice(start - from, end === to ? undefined : end - from);
  const text = (cell) => readable(String(cell).slice(0, EXCERPT_BYTES));
  Object.assign(collection, { end, rows: shown });

  const isEditable = value.type in ELEMENT_EDITS && isText(value.key);
  const cells = (row, at) => [...row.map(text), ...(isEditable ? [editButton(row, at)] : [])];
  show(byId("rows"), table(isEditable ? [...columns, ""] : columns, shown.map(cells)));
  byId("add-element").hidden = !isEditable;

  const [first, last, count] = [Math.min(start + 1, end), end, all].map(EXACT.format);
  show(byId("rows-state"), `${first} to ${last} of ${count}`);
  byId("previous").disabled = start === 0;
  byId("next").disabled = end >= all;
}

/** Binary elements stay read-only, and so do those whose line breaks a text field would change. */
function editButton(row, at) {
  const fitsField = (cell) => isText(cell) && cell.length <= EDIT_BYTES_MAX && !/\r(?!\n)/.test(cell);
  const hasOneKindOfBreak = (cell) => !cell.includes("\r\n") || !/(?<!\r)\n/.test(cell);
  if (!row.map(String).every((cell) => fitsField(cell) && hasOneKindOfBreak(cell))) {
    return element("span", { class: "quiet" }, "read-only");
  }
  return element("button", { type: "button", "data-row": at }, "Edit");
}

/** Loads the open collection again, and stays on its page if that still exists. */
async function reloadElements() {
  const { value: old, starts } = collection;
  const value = await readValue(old.key);
  if (old.key !== openedKey) return;
  load(value ?? noValue());
  if (value?.type !== old.type) return;

  const count = elementCount(value.type, value.text, value.page?.[2]);
  await turnTo(starts.filter((start) => start < count));
}

/** Shows the page that begins at the last of these ranks. */
async function turnTo(starts) {
  const turned = collection;
  const from = starts.at(-1);
  let { value } = turned;
  if (value.page && (from < value.page[0] || from >= value.page[1])) {
    value = await readValue(value.key, { from });
    if (collection !== turned) return;
    if (value?.type !== turned.value.type) return load(value ?? noValue());
  }
  collection = { value, starts };
  showElements();
}

for (const [id, starts] of [
  ["previous", () => collection.starts.slice(0, -1)],
  ["next", () => [...collection.starts, collection.end]],
]) {
  byId(id).addEventListener("click", () => {
    turnTo(starts()).catch((error) => say(sentence(error.message), "error"));
  });
}
