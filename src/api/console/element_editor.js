"use strict";

// Edits one element of a collection. A script makes each change, and first checks that the element
// is still what the table shows. So other elements may change meanwhile.

/** An equal element may have moved to the index. So all equal ones in view must be where they were. */
const LIST_IS_UNCHANGED = `(function()
  local first, last, indexes = tonumber(ARGV[4]), ARGV[5], {}
  for at, element in ipairs(redis.call('LRANGE', key, first, last)) do
    if element == old then table.insert(indexes, first + at - 1) end
  end
  return table.concat(indexes, ' ') == ARGV[6]
end)()`;

/**
 * For each type: the labels of the form, and the Lua of the check and of each change. `name` is a
 * field, an index or a member, and `old` and `new` are its values. A change returns 0 if what it
 * would add exists already.
 */
const ELEMENT_EDITS = {
  hash: {
    labels: ["Field", "Value"],
    isUnchanged: "redis.call('HGET', key, name) == old",
    save: "redis.call('HSETEX', key, 'KEEPTTL', 'FIELDS', 1, name, new)",
    remove: "redis.call('HDEL', key, name)",
    add: "return redis.call('HSETNX', key, name, new)",
  },
  list: {
    labels: ["Index", "Element"],
    isUnchanged: LIST_IS_UNCHANGED,
    save: "redis.call('LSET', key, name, new)",
    // Only values can be removed, so the element first gets a unique one.
    remove: "redis.call('LSET', key, name, new) redis.call('LREM', key, 1, new)",
    add: "redis.call('RPUSH', key, new)",
  },
  set: {
    labels: [null, "Member"],
    isUnchanged: "redis.call('SISMEMBER', key, old) == 1",
    save: "if redis.call('SADD', key, new) == 0 then return 0 end redis.call('SREM', key, old)",
    remove: "redis.call('SREM', key, old)",
    add: "return redis.call('SADD', key, new)",
  },
  zset: {
    labels: ["Member", "Score"],
    isUnchanged: "tonumber(redis.call('ZSCORE', key, name) or '') == tonumber(old)",
    save: "redis.call('ZADD', key, new, name)",
    remove: "redis.call('ZREM', key, name)",
    add: "return redis.call('ZADD', key, 'NX', new, name)",
  },
};

/** The element in the form, as the table has shown it; `old` is undefined for a new one. */
let edited = null;

/** Opens the form for a row of the table, or for a new element. */
function openElement(row) {
  const { value, rows } = collection;
  const [name, old] = value.type === "set" ? ["", row?.[0]] : [row?.[0] ?? "", row?.[1]].map((cell) => cell?.toString());
  const equal = rows.filter(([, text]) => text === old).map(([index]) => index);
  const inView = value.type === "list" && row ? [rows[0][0], rows.at(-1)[0], equal.join(" ")] : [];
  const form = textForm({ type: "text", text: old ?? "" });
  edited = { key: value.key, type: value.type, name, old, inView, form };

  const [nameLabel, valueLabel] = ELEMENT_EDITS[value.type].labels;
  const adding = value.type === "list" ? "Append to" : "Add to";
  byId("element-title").textContent = `${row ? "Edit in" : adding} ${fullNameOf(value.key)}`;
  byId("element-name").parentElement.hidden = !nameLabel || (!row && value.type === "list");
  byId("element-name-label").textContent = nameLabel;
  byId("element-name").value = name;
  byId("element-name").readOnly = Boolean(row);
  byId("element-value-label").textContent = valueLabel;
  byId("element-value").value = form.show(old ?? "");
  byId("element-remove").hidden = !row;
  byId("element-state").textContent = "";
  byId("element").showModal();
  if (row) byId("element-value").focus();
}

/** Executes one of the changes of `ELEMENT_EDITS`. The form stays open unless that succeeds. */
async function changeElement(change) {
  const { key, type, old = "", inView, form } = edited;
  const name = change === "add" ? byId("element-name").value : edited.name;
  const typed = form.store(byId("element-value").value);
  const text = change === "remove" ? `removed ${crypto.getRandomValues(new Uint32Array(4))}` : typed;
  if (change === "save" && text === old) return byId("element").close();

  const edits = ELEMENT_EDITS[type];
  const check = change === "add" ? "redis.call('EXISTS', key) == 1" : edits.isUnchanged;
  const script = `local key, name, old, new = KEYS[1], ARGV[1], ARGV[2], ARGV[3]
    if not (${check}) then return -1 end
    do ${edits[change]} end
    return 1`;
  const args = [redisNameOf(key), name, old, type === "zset" ? text.trim() : text, ...inView];
  const outcome = await runCommand(databaseOf(key), "EVAL", script, 1, ...args);

  if (outcome === 0n) throw new Error("nothing was done, because that exists already");
  if (outcome === 1n) byId("element").close();
  await reloadElements();
  if (outcome === -1n) {
    throw new Error("nothing was done, because another client has changed, moved or deleted this");
  }
  say(change === "remove" ? "Deleted." : "Saved.");
  return loadKeys();
}

/** Sends a change. Its buttons wait, because a second click would add an element twice. */
async function submitElement(change) {
  byId("element-actions").disabled = true;
  try {
    await changeElement(change);
  } catch (error) {
    // The error of a script ends with its position.
    const message = sentence(error.message.replace(/^ERR | script: .*/g, ""));
    byId("element-state").textContent = message;
    if (!byId("element").open) say(message, "error");
  }
  byId("element-actions").disabled = false;
}

byId("rows").addEventListener("click", ({ target }) => {
  if (target.dataset.row) openElement(collection.rows[target.dataset.row]);
});
byId("add-element").addEventListener("click", () => openElement());
byId("element-cancel").addEventListener("click", () => byId("element").close());
byId("element-remove").addEventListener("click", () => submitElement("remove"));
byId("element-form").addEventListener("submit", (event) => {
  event.preventDefault();
  submitElement(edited.old === undefined ? "add" : "save");
});
