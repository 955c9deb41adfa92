"use strict";

// The hits of a search as a table. The fields of the schema come first, and then the others.

/** The most columns for fields that are not in the schema. */
const OTHER_COLUMNS_MAX = 20;
/** A longer value is folded, in characters. */
const CELL_CHARS_MAX = 60;
/** The part of a value that unfolding shows, in characters. */
const UNFOLDED_CHARS_MAX = 8192;
/** The part of a binary vector that unfolding shows, in elements. */
const UNFOLDED_ELEMENTS_MAX = 512;

/** For each type of vector, reads the element with this index from a `DataView`. */
const VECTOR_READERS = {
  FLOAT64: (view, at) => view.getFloat64(8 * at, true),
  FLOAT32: (view, at) => view.getFloat32(4 * at, true),
  FLOAT16: (view, at) => view.getFloat16(2 * at, true),
  BFLOAT16: (view, at) => new Float32Array(Uint32Array.of(view.getUint16(2 * at, true) << 16).buffer)[0],
  INT8: (view, at) => view.getInt8(at),
  UINT8: (view, at) => view.getUint8(at),
};

/** The member of a document that `$.name` or `$.name[*]` selects; undefined for other paths. */
const memberOf = (path) => path.match(/^\$\.(\w+)(\[\*\])?$/)?.[1];

/** The paths that a search must return for the table. None means the whole value. */
function returnedPaths(info) {
  if (info?.on !== "JSON") return [];
  const nested = info.fields.map(({ identifier }) => identifier).filter((path) => !memberOf(path));
  return [...new Set(["$", ...nested])];
}

/**
 * A hit of `GET /search`. `values` has the members of its document and its fields, each as JSON
 * text. It is a map, because a name can be `__proto__`.
 */
function parseHit(text) {
  const { key, score, value, fields } = jsonMembers(text);
  const entries = (object) => pairs(jsonParts(object)).map(([name, json]) => [JSON.parse(name), json]);

  let members = [];
  if (value) members = value.startsWith("{") ? entries(value) : [["$", value]];
  // A sorted hit also has its sort key as a field. A member with that name is more exact.
  return { key: JSON.parse(key), score: Number(score), values: new Map([...entries(fields), ...members]) };
}

/** The table. `info` describes the index, if that is known. */
function hitTable(hits, info) {
  // `source` is the name under which a hit has the value of a column.
  const indexed = (info?.fields ?? []).map((field) => {
    const member = info.on === "JSON" ? memberOf(field.identifier) : undefined;
    return { ...field, source: member ?? field.identifier };
  });
  const others = new Set(hits.flatMap(({ values }) => [...values.keys()]));
  for (const { source } of indexed) others.delete(source);
  if (indexed.some(({ name }) => name === search.sort)) others.delete(search.sort);
  const unindexed = [...others].map((name) => ({ name, source: name }));
  const columns = [...indexed, ...unindexed.slice(0, OTHER_COLUMNS_MAX)];

  const head = [heading("Key"), scoreHeading(), ...columns.map(fieldHeading)];
  const omitted = unindexed.length - OTHER_COLUMNS_MAX;
  if (omitted > 0) head.push(heading(`and ${plural(omitted, "more field")}`));

  const rows = hits.map(({ key, score, values }) => [
    keyLink(key),
    DIGITS.format(score),
    ...columns.map((column) => valueCell(values.get(column.source), column)),
  ]);
  return table(head, rows);
}

/** A heading. With `order`, a click sorts the hits. `direction` says how they are sorted now. */
function heading(name, order, direction) {
  const href = order && searchRoute({ ...search, ...order, offset: 0 });
  const label = element(order ? "a" : "span", { href, title: name }, name);
  return element("th", { scope: "col", "aria-sort": direction }, label);
}

function scoreHeading() {
  return heading("Score", { sort: "", reverse: false }, !search.sort && "descending");
}

function fieldHeading({ name, type }) {
  if (!["TEXT", "TAG", "NUMERIC"].includes(type)) return heading(readable(name));

  const direction = name === search.sort && (search.reverse ? "descending" : "ascending");
  return heading(readable(name), { sort: name, reverse: direction === "ascending" }, direction);
}

/** The content of a cell. Vectors and long values are folded. */
function valueCell(json, { type, options }) {
  if (json === undefined) return element("span", { class: "quiet" }, "–");

  const isString = json.startsWith('"');
  const isFormatted = !isString && json.length <= UNFOLDED_CHARS_MAX;
  let text = isString ? JSON.parse(json) : json;
  if (isFormatted) text = joinJson(text, JSON_STYLES[1]);

  const numbers = /^\[[-+.,\deE\s]+\]$/.test(text) ? text.split(",").length : 0;
  if (type === "VECTOR") {
    return folded(`vector (${options.dim})`, isString && !numbers ? decodeVector(text, options) : text);
  }
  if (numbers > SHORT_ARRAY_MAX) return folded(plural(numbers, "number"), text);
  if (text.length <= CELL_CHARS_MAX) return element("span", {}, readable(text));

  const content = isFormatted ? indentJson(text) : text;
  return folded(text.slice(0, CELL_CHARS_MAX), content);
}

function folded(summary, content) {
  const rest = content.length > UNFOLDED_CHARS_MAX ? "…\nOpen the key for the rest." : "";
  const shown = readable(content.slice(0, UNFOLDED_CHARS_MAX)) + rest;
  return element("details", {}, element("summary", {}, readable(summary)), element("pre", {}, shown));
}

/** The first elements of a vector in a hash, as text. */
function decodeVector(text, { dim, data_type: type }) {
  const length = Math.min(dim, UNFOLDED_ELEMENTS_MAX);
  const view = new DataView(bytesOf(text).buffer);
  try {
    const numbers = Array.from({ length }, (_, at) => Number(VECTOR_READERS[type](view, at).toPrecision(7)));
    return `[${numbers.join(", ")}${length < dim ? ", …" : ""}]`;
  } catch {
    // The schema has changed since it was loaded, or the browser lacks `getFloat16`.
    return text;
  }
}
