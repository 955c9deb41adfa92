// @ts-check
"use strict";

// Reads the elements of a collection. The server sends a large one in pages of its own size.

/** One search for elements reads at most this many pages of the server. */
const SERVER_PAGES_MAX = 50;

/**
 * @typedef {object} Row
 * @property {number} rank Its position in the collection, from 0.
 * @property {string[]} cells
 * @property {number} [expires] When a field of a hash expires.
 */

/**
 * @typedef {object} StoredValue
 * @property {string} key
 * @property {string} type
 * @property {string} text
 * @property {number[]} [page] The first rank of a page, the rank after it, and the number of all.
 */

/**
 * @template T
 * @param {T[]} items
 * @returns {T[][]}
 */
function pairs(items) {
  return items.flatMap((item, at) => (at % 2 ? [] : [[item, items[at + 1]]]));
}

/**
 * For each type, its columns, and the rows in its JSON. `from` is the rank of the first element.
 *
 * @type {Record<string, { columns: string[], rows: (json: string, from: number) => Omit<Row, "rank">[] }>}
 */
const TABLES = {
  hash: {
    columns: ["Field", "Value", "TTL"],
    rows: (json) =>
      pairs(jsonParts(json).map((part) => JSON.parse(part))).map(([name, field]) => ({
        cells: [name, field.value ?? field],
        expires: field.expires,
      })),
  },
  list: {
    columns: ["Index", "Element"],
    rows: (json, from) => elementsIn(json).map((text, at) => ({ cells: [String(from + at), text] })),
  },
  set: {
    columns: ["Member"],
    rows: (json) => elementsIn(json).map((member) => ({ cells: [member] })),
  },
  zset: {
    columns: ["Member", "Score"],
    rows: (json) => elementsIn(json).map((pair) => ({ cells: pair.map(String) })),
  },
  // The cells are the id, and the alternating fields and values. Consumer groups follow the entries.
  stream: {
    columns: ["Id", "Fields"],
    rows: (json) =>
      elementsIn(json)
        .filter(([id]) => /^\d/.test(id))
        .map(([id, fields]) => ({ cells: [id, ...fields] })),
  },
};

/**
 * @param {string} json
 * @returns {any[]}
 */
function elementsIn(json) {
  return JSON.parse(json);
}

/**
 * The first rows from a rank on that pass a test. `end` is the rank at which a further search goes
 * on, or null if no element is left. The result is null if the key no longer has this type.
 *
 * @param {StoredValue} value A page that is loaded already.
 * @param {number} from
 * @param {number} count
 * @param {(row: Row) => boolean} isWanted
 * @returns {Promise<{ value: StoredValue, rows: Row[], end: number | null } | null>}
 */
async function findRows(value, from, count, isWanted) {
  const { key, type } = value;
  /** @type {Row[]} */
  const rows = [];
  let next = from;

  for (let pages = 0; pages < SERVER_PAGES_MAX; pages += 1) {
    if (value.page && (next < value.page[0] || next >= value.page[1])) {
      const loaded = await readValue(key, { from: next });
      if (!loaded || loaded.type !== type) return null;
      value = { ...loaded, type };
    }

    const [first, to, all] = value.page ?? [0, Infinity, Infinity];
    const elements = TABLES[type].rows(value.text, first);
    for (const [at, content] of elements.entries()) {
      const row = { ...content, rank: first + at };
      if (row.rank < next || !isWanted(row)) continue;
      if (rows.length === count) return { value, rows, end: row.rank };
      rows.push(row);
    }

    // A page of a stream has fewer entries than records once its consumer groups begin.
    if (to >= all || first + elements.length < to) return { value, rows, end: null };
    next = to;
  }
  return { value, rows, end: next };
}

/**
 * The length of a stream, and a sentence about each consumer group. Undefined if no command can
 * name the key, or the user lacks the rights.
 *
 * @param {string} key
 * @returns {Promise<{ length: number, groups: string[] } | undefined>}
 */
async function readStream(key) {
  if (!isText(key)) return undefined;

  const commands = [
    ["XLEN", redisNameOf(key)],
    ["XINFO", "GROUPS", redisNameOf(key)],
  ];
  const [length, groups] = await runCommands(databaseOf(key), commands).catch(() => []);
  if (typeof length !== "bigint") return undefined;

  /** @param {any[]} fields */
  const describe = (fields) => {
    const group = Object.fromEntries(pairs(fields).map(([name, value]) => [textOf(name), value]));
    const consumers = plural(Number(group.consumers), "consumer");
    return `Group ${formatString(group.name)}: ${consumers}, ${EXACT.format(group.pending)} pending.`;
  };
  return { length: Number(length), groups: Array.isArray(groups) ? groups.map(describe) : [] };
}
