"use strict";

// The editor of one key. Saving is a compare-and-set on the version that is shown, which prevents
// lost updates.

/** The largest value that can be edited here, in bytes. */
const EDIT_BYTES_MAX = 1024 * 1024;
/** The part of other values that is shown, in bytes. */
const EXCERPT_BYTES = 4096;

/** The key that is open; null for the form of a new key, undefined if the editor is closed. */
let openedKey;
/** The value of that key as the server has it. Its version is 0 if there is none. */
let opened = noValue();
/** How the text field shows the value, and how its text becomes the value again. */
let form = textForm(opened);
/** The text of the field when it was last loaded or saved. */
let savedText = "";
/** What another client has written in the meantime. */
let theirs = null;
/** The key for which the conflict is shown. */
let conflictKey;
/** The shard of the open key. */
let openedShard = "…";
/** The write in progress. Another key is opened only after it has ended. */
let writing = Promise.resolve();

const field = byId("value");

function noValue() {
  return { type: "text", text: "", bytes: new Uint8Array(), version: 0, written: 0, expires: 0 };
}

/** Whether the editor has changes that are not saved. */
function isEdited() {
  return openedKey !== undefined && (field.value !== savedText || byId("ttl").value !== "");
}

/** Opens a key, the form of a new one (null), or nothing (undefined). */
async function openEditor(key) {
  if (key === openedKey) return;
  openedKey = key;
  if (key === undefined) document.querySelector("#keys [aria-current]")?.focus();
  byId("editor").hidden = key === undefined;
  byId("ttl").value = "";
  load(noValue());
  byId("new-key").value = key ? nameOf(key) : "";
  if (key === null) byId("new-key").focus();
  if (key === null || key === undefined) return;
  say("Loading…", "late");
  byId("editor").classList.add("loading");
  try {
    const value = await readValue(key);
    if (key !== openedKey) return;
    load(value ?? noValue());
    if (!value) say("This key has no value.");
    if (value?.isStale) say(STALE, "error");
  } catch (error) {
    if (key === openedKey) showError(error);
  }
}

/** Loads the open key again, unless that would replace what the user has typed. */
async function reloadValue() {
  const key = openedKey;
  const isUntouched = () => key === openedKey && field.value === savedText;
  if (!key || !isUntouched()) return;

  const value = await readValue(key);
  if (!isUntouched()) return;
  load(value ?? noValue());
  if (!value) say("This key has no value.");
  if (value?.isStale) say(STALE, "error");
  await collection?.shown;
}

/** Puts a value into the editor. A time to live that was typed stays. */
function load(value) {
  byId("editor").classList.remove("loading");
  opened = value;
  form = textForm(value);
  byId("new-type").value = value.type;
  openElements(value);
  byId("value-label").hidden = collection !== null;
  field.value = collection ? "" : shownText(value);
  // A text field can't hold every text. What it changes must not be saved.
  field.readOnly = !isEditable(value) || form.store(field.value) !== value.text;
  settle(field.value);
}

/** Takes the text of the field as saved. */
function settle(text) {
  savedText = text;
  theirs = null;
  byId("conflict").hidden = true;
  openedShard = "…";
  showFacts();
  if (opened.version > 0) showShard();
  say("");
}

function isEditable({ type, bytes }) {
  return ["document", "json", "text"].includes(type) && bytes.length <= EDIT_BYTES_MAX;
}

function shownText(value) {
  return isEditable(value) ? textForm(value).show(value.text) : excerpt(value);
}

/**
 * JSON on one line is indented in the editor, and saved on one line again. All other text is shown
 * as it is, apart from its line breaks, which text fields change.
 */
function textForm({ type, text }) {
  if (type === "document") return { show: indentJson, store: (shown) => joinJson(shown, JSON_STYLES[0]) };
  const style = type === "json" && text ? jsonStyle(text) : undefined;
  if (style) return { show: indentJson, store: (shown) => joinJson(shown, style) };
  if (text.includes("\r\n")) {
    const show = (stored) => stored.replaceAll("\r\n", "\n");
    return { show, store: (shown) => shown.replaceAll("\n", "\r\n") };
  }
  return { show: (stored) => stored, store: (shown) => shown };
}

/** The beginning of a value that can't be edited. Bytes are shown in hexadecimal. */
function excerpt({ type, bytes, text }) {
  if (type !== "bytes") {
    const isLong = bytes.length > EDIT_BYTES_MAX;
    return (isLong ? text : indentJson(text)).slice(0, EDIT_BYTES_MAX);
  }
  const lines = [];
  for (let at = 0; at < Math.min(bytes.length, EXCERPT_BYTES); at += 16) {
    const row = [...bytes.slice(at, at + 16)];
    const hex = row.map((byte) => byte.toString(16).padStart(2, "0")).join(" ");
    const letters = row.map((byte) => (byte > 31 && byte < 127 ? String.fromCharCode(byte) : "·"));
    lines.push(`${at.toString(16).padStart(6, "0")}  ${hex.padEnd(47)}  ${letters.join("")}`);
  }
  return lines.join("\n");
}

async function showShard() {
  const key = openedKey;
  const shard = await readShard(key).catch(() => "unknown");
  if (key !== openedKey) return;
  openedShard = shard;
  showFacts();
}

function showFacts() {
  const { version, type, bytes, written, expires } = opened;
  const exists = version > 0;
  const names = { document: "JSON document", json: "JSON string", text: "Text", bytes: "Bytes", zset: "Sorted set" };
  const name = isInteger(opened) ? "Integer" : names[type] ?? `${type[0].toUpperCase()}${type.slice(1)}`;
  const size = collection ? plural(collection.count, "item") : formatBytes(bytes.length);
  const facts = [
    ["Type", `${name}, ${size}`],
    ["Version", String(version)],
    ["Written", DATE.format(written)],
    ["Expires", expires ? timeLeft(expires).replace(/^\d/, "in $&") : "never"],
    ["Shard", openedShard],
  ];
  byId("editor-title").textContent = openedKey ? fullNameOf(openedKey) : "New key";
  byId("new-fields").hidden = exists;
  byId("new-key").required = !exists;
  byId("delete").hidden = !exists;
  byId("ttl").placeholder = `${expires ? "unchanged, or none," : "none, or"} 30s, 5m, 2h, 7d`;
  show(
    byId("facts"),
    exists
      ? facts.map(([name, text]) =>
          element("div", {}, element("dt", {}, name), element("dd", {}, text)),
        )
      : [],
  );
  show(byId("value-note"), ...note());
}

/** Redis clients write such a value as any other string, so it can become any text. */
function isInteger({ type, text }) {
  return type === "json" && /^-?\d+$/.test(text);
}

function note() {
  if (collection) return collection.groups.length ? [collection.groups.join("\n")] : [];
  if (field.readOnly) {
    const link = element("a", { id: "download", href: dataRoute({ key: openedKey }) }, "Download it");
    return ["This value can't be edited here. ", link, "."];
  }
  if (opened.type === "document") return ["Integers of 64 bits are exact. Other numbers become doubles."];
  const isIndented = opened.type === "json" && form.show(opened.text) !== opened.text;
  return isIndented ? ["Indented for reading. It is saved on one line, as it was."] : [];
}

/** Saves the open value as a file. A link to the server could not send the token. */
function download() {
  const href = URL.createObjectURL(new Blob([opened.bytes], { type: "application/octet-stream" }));
  element("a", { href, download: "value" }).click();
  URL.revokeObjectURL(href);
}

/** The `ttl` to save with: what was typed, or else the key's own. */
function timeToLive() {
  const typed = byId("ttl").value.trim();
  return typed === "none" ? {} : { ttl: typed || "keep" };
}

/** Runs a write after the previous one, and shows its error. */
function write(action) {
  writing = writing.then(action).catch(showError);
}

function showError(error) {
  say(sentence(error.message), "error");
}

/** Marks the error of a write that may have taken effect. */
async function mayBeLost(sending) {
  try {
    return await sending;
  } catch (error) {
    if (!error.isInDoubt) throw error;
    throw new Error(`${error.message}. The change may have been made; it is safe to try again`);
  }
}

/** The key that the form of a new value names. */
function typedKey() {
  const name = byId("new-key").value;
  return openedKey && name === nameOf(openedKey) ? openedKey : keyIn(list.db, name);
}

async function save() {
  if (opened.version === 0) return saveOver(typedKey(), 0);
  if (!isEdited()) return say("Everything is saved.");
  return field.value === savedText ? touch() : saveOver(openedKey, opened.version);
}

/** Saves the text of the field if the key has this version; 0 means that it has no value. */
async function saveOver(key, version) {
  const shown = field.value;
  let type = opened.version > 0 ? opened.type : byId("new-type").value;
  if (isInteger(opened) && (jsonError(shown) || shown !== shown.trim())) type = "text";
  const fault = type !== "text" && jsonError(shown);
  if (fault) return say(`This is not JSON: ${fault}`, "error");

  say("Saving…", "late");
  const mine = { type, text: isInteger(opened) ? shown : form.store(shown) };
  const stored = await mayBeLost(writeValue(key, version, mine, timeToLive()));
  return stored ? saved(key, stored, shown) : showConflict(key, mine);
}

/** Changes only the time to live. */
async function touch() {
  const query = { key: openedKey, ttl: byId("ttl").value.trim() };
  // Other clients may change the elements of a collection all the time.
  const condition = collection ? { "If-Match": "*" } : ifStill(opened.version);
  const options = { accept: [412], headers: { ...condition, ...once() } };
  const response = await mayBeLost(send("POST", "kv/touch", query, options));
  if (response.status === 412) return showNewer();
  const { expires = 0 } = await response.json();
  return saved(openedKey, { ...opened, expires }, savedText);
}

/** Takes over what was saved. The text field keeps its text and its cursor. */
function saved(key, value, shown) {
  const isNew = key !== openedKey;
  openedKey = key;
  if (isInteger(opened)) form = textForm(value);
  opened = value;
  byId("ttl").value = "";

  // The server normalizes a document: `1.10` becomes `1.1`. Show that, unless the user has typed on.
  const isNormalized = value.type === "document" && textForm(value).store(shown) !== value.text;
  if (isNormalized && field.value === shown) load(value);
  else settle(shown);

  say(`Saved as version ${value.version}.`);
  if (isNew) replaceRoute(dataRoute({ key }));
  loadKeys();
}

/** Shows what another client has saved since the key was opened, beside the user's text. */
async function showConflict(key, mine) {
  theirs = await readValue(key);
  conflictKey = key;
  if (theirs?.type === mine.type && theirs.text === mine.text && !byId("ttl").value.trim()) {
    // Both have written the same, or the response to an earlier attempt was lost. Neither tells
    // whether a time to live that was typed is in effect.
    saved(key, theirs, field.value);
    return;
  }
  let what = opened.expires ? "This key has expired, or another client has deleted it." : "Another client has deleted this key.";
  if (theirs && opened.version === 0) what = "This key exists already.";
  else if (theirs) what = `Another client has saved version ${theirs.version}.`;
  byId("conflict-title").textContent = `${what} Your text is not saved.`;
  byId("theirs").textContent = theirs ? shownText(theirs) : "";
  byId("theirs").hidden = !theirs;
  byId("conflict").hidden = false;
  say("");
}

/** Saves over the version that the conflict has shown, but over no later one. */
function keepMine() {
  // The key's own expiry is gone with its value.
  if (!theirs && opened.expires && !byId("ttl").value.trim()) {
    byId("ttl").focus();
    return say("Enter a time to live for the new value, or none.", "error");
  }
  return saveOver(conflictKey, theirs?.version ?? 0);
}

function takeTheirs() {
  openedKey = conflictKey;
  byId("ttl").value = "";
  load(theirs ?? noValue());
  replaceRoute(dataRoute({ key: openedKey }));
}

/** Shows the current value after a request that was meant for an older one. */
async function showNewer() {
  const value = await readValue(openedKey);
  load(value ?? noValue());
  const what = value ? "changed this key. This is its new value." : "deleted this key.";
  say(`Nothing was done, because another client has ${what}`, "error");
}

/** Deletes the open key if it has the version that is shown, or if the user then insists. */
async function remove(key) {
  const request = (condition) =>
    mayBeLost(send("DELETE", "kv", { key }, { accept: [412], headers: { ...condition, ...once() } }));
  if (key !== openedKey) return;

  if ((await request(ifStill(opened.version))).status === 412) {
    await showNewer();
    const question = `Another client has changed ${nameOf(key)}, and may go on. Delete it anyway?`;
    if (opened.version === 0 || !(await confirmed(question, "Delete"))) return;
    await request({});
  }
  byId("ttl").value = "";
  load(noValue());
  location.hash = dataRoute();
  await loadKeys();
}

/** Waits for a write in progress, and asks before changes are lost. */
async function canLeave() {
  await writing;
  return !isEdited() || confirmed("Discard the changes that are not saved?", "Discard");
}

function say(text, kind = "") {
  byId("editor-state").className = kind;
  show(byId("editor-state"), text);
}

byId("editor").addEventListener("submit", (event) => {
  event.preventDefault();
  write(save);
});
byId("editor").addEventListener("keydown", (event) => {
  if (event.key === "s" && (event.ctrlKey || event.metaKey)) {
    event.preventDefault();
    byId("editor").requestSubmit();
  } else if (event.key === "Escape") {
    byId("close").click();
  }
});
byId("delete").addEventListener("click", async () => {
  const key = openedKey;
  const question = `Delete ${nameOf(key)} from database ${databaseOf(key)}? This can't be undone.`;
  if (await confirmed(question, "Delete")) write(() => remove(key));
});
byId("value-note").addEventListener("click", (event) => {
  if (event.target.id !== "download") return;
  event.preventDefault();
  download();
});
// A conflict is about the name that was typed before.
byId("new-key").addEventListener("input", () => (byId("conflict").hidden = true));
byId("keep-mine").addEventListener("click", () => write(keepMine));
byId("take-theirs").addEventListener("click", takeTheirs);
window.addEventListener("beforeunload", (event) => {
  if (isEdited()) event.preventDefault();
});
