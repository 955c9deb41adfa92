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
 * For each type: the labels of the form, and the Lua of the check, of a read and of each change. `name` is a
 * field, an index or a member, and `old` and `new` are its values. A change returns 0 if what it
 * would add exists already.
 */
const ELEMENT_EDITS = {
  hash: {
    labels: ["Field", "Value"],
    isUnchanged: "redis.call('HGET', key, name) == old",
    current: "redis.call('HGET', key, name)",
    save: "redis.call('HSETEX', key, 'KEEPTTL', 'FIELDS', 1, name, new)",
    remove: "redis.call('HDEL', key, name)",
    add: "return redis.call('HSETNX', key, name, new)",
  },
  list: {
    labels: ["Index", "Element"],
    isUnchanged: LIST_IS_UNCHANGED,
    current: "redis.call('LINDEX', key, name)",
    save: "redis.call('LSET', key, name, new)",
    // Only values can be removed, so the element first gets a unique one.
    remove: "redis.call('LSET', key, name, new) redis.call('LREM', key, 1, new)",
    add: "redis.call('RPUSH', key, new)",
  },
  set: {
    labels: [null, "Member"],
    isUnchanged: "redis.call('SISMEMBER', key, old) == 1",
    current: "false",
    save: "if redis.call('SADD', key, new) == 0 then return 0 end redis.call('SREM', key, old)",
    remove: "redis.call('SREM', key, old)",
    add: "return redis.call('SADD', key, new)",
  },
  zset: {
    labels: ["Member", "Score"],
    isUnchanged: "tonumber(redis.call('ZSCORE', key, name) or '') == tonumber(old)",
    current: "redis.call('ZSCORE', key, name)",
    save: "redis.call('ZADD', key, new, name)",
    remove: "redis.call('ZREM', key, name)",
    add: "return redis.call('ZADD', key, 'NX', new, name)",
  },
};

/** The element in the form, as the table has shown it; `old` is undefined for a new one. */
let edited = null;

/** Opens the form for the cells of a row of the table, or for a new element. */
function openElement(cells) {
  // The reply to a change belongs to the element that it was sent for.
  if (byId("element-actions").disabled) return say("The last change has no reply yet.", "late");

  const { value, rows } = collection;
  const [name, old] = value.type === "set" ? ["", cells?.[0]] : [cells?.[0] ?? "", cells?.[1]];
  const equal = rows.filter((row) => row.cells[1] === old).map(({ rank }) => rank);
  const inView = value.type === "list" && cells ? [rows[0].rank, rows.at(-1).rank, equal.join(" ")] : [];
  const form = textForm({ type: "text", text: old ?? "" });
  edited = { key: value.key, type: value.type, name, old, inView, form, inDoubt: null };

  const [nameLabel, valueLabel] = ELEMENT_EDITS[value.type].labels;
  byId("element-name-label").textContent = nameLabel;
  byId("element-name").value = name;
  byId("element-value-label").textContent = valueLabel;
  byId("element-value").value = form.show(old ?? "");
  byId("element-state").textContent = "";
  byId("element-theirs").hidden = true;
  showElementForm("Save");
  byId("element").showModal();
  if (cells) byId("element-value").focus();
}

/** Shows what the user can do with the element now. */
function showElementForm(action) {
  const { key, type, old, inDoubt } = edited;
  const isNew = old === undefined;
  const adding = type === "list" ? "Append to" : "Add to";
  byId("element-title").textContent = `${isNew ? adding : "Edit in"} ${fullNameOf(key)}`;
  byId("element-name").parentElement.hidden = !ELEMENT_EDITS[type].labels[0] || (isNew && type === "list");
  byId("element-name").readOnly = !isNew || inDoubt !== null;
  byId("element-value").readOnly = inDoubt !== null;
  byId("element-remove").hidden = isNew || inDoubt !== null;
  byId("element-save").textContent = action;
}

/** The request for one of the changes of `ELEMENT_EDITS`. It takes effect once, however often it is sent. */
function elementRequest(change) {
  const { key, type, old = "", inView, form } = edited;
  const name = change === "add" ? byId("element-name").value : edited.name;
  const typed = form.store(byId("element-value").value);
  const text = change === "remove" ? `removed ${crypto.getRandomValues(new Uint32Array(4))}` : typed;

  const edits = ELEMENT_EDITS[type];
  const check = change === "add" ? "redis.call('EXISTS', key) == 1" : edits.isUnchanged;
  const script = `local key, name, old, new = KEYS[1], ARGV[1], ARGV[2], ARGV[3]
    if not (${check}) then return -1 end
    do ${edits[change]} end
    return 1`;
  const args = ["EVAL", script, 1, redisNameOf(key), name, old, type === "zset" ? text.trim() : text, ...inView];
  return { change, text, args, shownAs: type === "set" ? text : name, headers: once() };
}

/** Sends a request. The form stays open unless that succeeds. */
async function changeElement(request) {
  const { change, text, args, shownAs, headers } = request;
  if (change === "save" && text === edited.old) return byId("element").close();

  let outcome;
  try {
    outcome = await runCommand(databaseOf(edited.key), args, headers);
  } catch (error) {
    if (!error.isInDoubt && !edited.inDoubt) throw error;
    edited.inDoubt = request;
    showElementForm("Try again");
    throw new Error(`${error.message}. The change may have been made; trying again won't make it twice`);
  }
  edited.inDoubt = null;
  showElementForm("Save");

  if (outcome === 0n) throw new Error("nothing was done, because that exists already");
  if (outcome === -1n) return reloadValue().then(() => showElementConflict(change));

  byId("element").close();
  const done = change === "remove" ? "Deleted" : "Saved";
  try {
    await reloadValue();
    if (change === "add" && collection) await showAdded(shownAs);
  } catch (error) {
    throw new Error(`${done}, but the table is out of date: ${error.message}`);
  }
  say(`${done}.`);
  return loadKeys();
}

/** Shows what the element is now, and lets the next change apply to that. */
async function showElementConflict(change) {
  const { key, type, name } = edited;
  const refusal = "nothing was done, because another client has changed, moved or deleted this";
  if (change === "add" || collection?.value.type !== type) {
    byId("element").close();
    throw new Error("nothing was done, because the key has expired, or another client has deleted it");
  }

  const script = `local key, name = KEYS[1], ARGV[1] return ${ELEMENT_EDITS[type].current}`;
  const current = await runCommand(databaseOf(key), ["EVAL", script, 1, redisNameOf(key), name]);
  const text = current === null ? undefined : textOf(current);
  if (current !== null && (text === undefined || !fitsField(text))) throw new Error(refusal);

  Object.assign(edited, { old: text, inView: type === "list" ? [name, name, name] : [] });
  byId("element-theirs").hidden = current === null;
  byId("element-theirs").textContent = readable(text ?? "");
  showElementForm(current === null ? "Add mine" : "Replace it with mine");
  if (current === null) throw new Error(`${refusal}. It is gone`);
  throw new Error(`${refusal}. Below is what ${type === "list" ? `index ${name}` : "it"} has now`);
}

/** Sends a change, or again the one in doubt. The buttons wait meanwhile. */
async function submitElement(change) {
  byId("element-actions").disabled = true;
  try {
    await changeElement(edited.inDoubt ?? elementRequest(change));
  } catch (error) {
    // The error of a script ends with its position.
    const message = sentence(error.message.replace(/^ERR | script: .*/g, ""));
    byId("element-state").textContent = message;
    // The user may have closed the form meanwhile, but only the form can try again safely.
    if (edited.inDoubt && !session.needed) byId("element").showModal();
    if (!byId("element").open) say(message, "error");
  }
  byId("element-actions").disabled = false;
}

byId("rows").addEventListener("click", ({ target }) => {
  if (target.dataset.row) openElement(collection.rows[target.dataset.row].cells);
});
byId("element").addEventListener("close", () => {
  // The table should show whether a change in doubt was made.
  if (edited.inDoubt) reloadData();
});
byId("add-element").addEventListener("click", () => openElement());
byId("element-cancel").addEventListener("click", () => byId("element").close());
byId("element-remove").addEventListener("click", async () => {
  if (await confirmed("Delete this element? This can't be undone.", "Delete")) submitElement("remove");
});
byId("element-form").addEventListener("submit", (event) => {
  event.preventDefault();
  submitElement(edited.old === undefined ? "add" : "save");
});
