"use strict";

// The Commands view: a command line as in redis-cli.

const HISTORY_MAX = 100;
const SUGGESTIONS_MAX = 8;
/** The most commands in the transcript, and the most characters of one reply. */
const TRANSCRIPT_MAX = 100;
const REPLY_CHARS_MAX = 100_000;

/** The commands that may have a password among their arguments. */
const HAS_PASSWORD = /^(auth|hello|migrate|sentinel|acl setuser|config set)\b/i;
const SELECT = /^select\s+(["']?)(\d|1[0-5])\1$/i;
/** The commands that delete much, as patterns for their line, and what to ask first. */
const QUESTIONS = [
  [/^flushall\b/, () => "Delete all keys of all databases?"],
  [/^flushdb\b/, (db) => `Delete all keys of database ${db}?`],
  [/^function flush\b/, () => "Delete all functions?"],
  [/^script flush\b/, () => "Delete all cached scripts?"],
  [/^ft\.(dropindex|_dropindexifx) .* dd *$/s, (_, index) => `Delete the index ${index} and all keys that it covers?`],
  [/^ft\.(drop|_dropifx) (?!.* (_force)?keepdocs *$)/s, (_, index) => `Delete the index ${index} and all keys that it covers?`],
];

/** An argument: in double quotes with escapes, in single quotes, or bare. */
const ARGUMENT = /\s*(?:"((?:[^"\\]|\\.)*)"|'((?:[^'\\]|\\.)*)'|([^\s"']\S*))(?:\s+|$)/y;
const ESCAPED = { n: "\n", r: "\r", t: "\t", b: "\b", a: "\x07" };

const line = byId("command");
/** The earlier lines of this tab, oldest first, and the one that the field shows. */
const earlier = { lines: JSON.parse(sessionStorage.getItem("commands") ?? "[]"), at: 0, typed: "" };
/** The name, the syntax and the summary of each command; null until they are requested. */
let commandDocs = null;
/** The last command. The next one waits for it, so that they execute in order. */
let running = Promise.resolve();

function showCommandLine(parameters) {
  byId("command-database").value = Number(parameters.get("db"));
  line.focus();
  if (!commandDocs) loadCommandDocs();
}

function selectDatabase(db) {
  byId("command-database").value = db;
  replaceRoute(`#/commands?db=${db}`);
}

/** Splits a line as redis-cli does. */
function splitLine(text) {
  const args = [];
  ARGUMENT.lastIndex = 0;
  while (ARGUMENT.lastIndex < text.length) {
    const [match, double, single, bare] = ARGUMENT.exec(text) ?? [];
    if (!match) throw new Error("a quote is not closed, or no space follows it");
    args.push(bare ?? single?.replaceAll("\\'", "'") ?? unescaped(double));
  }
  return args;
}

function unescaped(quoted) {
  const byte = (hex) => String.fromCodePoint(ESCAPES + parseInt(hex, 16));
  const replace = (_, hex, letter) => (hex ? byte(hex) : (ESCAPED[letter] ?? letter));
  const text = textOf(bytesOf(quoted.replace(/\\(?:x([0-9a-fA-F]{2})|(.))/gu, replace)));
  if (text === undefined) throw new Error("an argument is not UTF-8; send it with a Redis client");
  return text;
}

/** A reply as redis-cli shows it. */
function formatReply(reply) {
  if (reply === null) return "(nil)";
  if (typeof reply === "bigint") return `(integer) ${reply}`;
  if (reply instanceof Error) return `(error) ${reply.message}`;
  if (reply instanceof Uint8Array) return formatString(reply);
  if (!reply.length) return "(empty array)";

  const width = String(reply.length).length + 2;
  const item = (nested, at) =>
    `${at + 1}) `.padStart(width) + formatReply(nested).replaceAll("\n", `\n${" ".repeat(width)}`);
  return reply.map(item).join("\n");
}

/** Text keeps its lines, so that `INFO` is readable. Binary strings have escapes. */
function formatString(bytes) {
  const text = textOf(bytes);
  if (text === "OK") return text;
  if (text !== undefined) return `"${readable(text)}"`;

  const letter = (byte) => String.fromCodePoint(byte < 128 ? byte : ESCAPES + byte);
  return `"${readable(Array.from(bytes.slice(0, REPLY_CHARS_MAX), letter).join(""))}"`;
}

/** Executes a line in a database, and shows it with its reply. Returns whether it has succeeded. */
async function runLine(db, text, isSkipped) {
  const output = element("pre", { class: "late" }, "…");
  const echo = element("p", {}, element("span", { class: "quiet" }, `db${db}> `));
  byId("transcript").append(element("li", {}, echo, output));
  if (byId("transcript").childElementCount > TRANSCRIPT_MAX) byId("transcript").firstChild.remove();

  let args = [];
  let reply;
  try {
    args = splitLine(text);
    if (isSkipped) throw new Error("not executed, because an earlier line has failed");
    reply = SELECT.test(text) ? new TextEncoder().encode("OK") : await replyTo(db, args);
  } catch (error) {
    reply = new Error(`${error.message}${error.isInDoubt ? "; the command may have been executed" : ""}`);
  }

  // A line that can't be split, or a mistyped command, may have a password, too.
  const secret = args.join(" ").match(HAS_PASSWORD)?.[0];
  if (!secret && isKnown(args, reply)) remember(text);
  echo.append(secret ? `${secret} …` : text);

  const shown = formatReply(reply);
  output.className = reply instanceof Error ? "error" : "";
  output.textContent = shown.length > REPLY_CHARS_MAX ? `${shown.slice(0, REPLY_CHARS_MAX)}… (cut)` : shown;
  byId("transcript").scrollTop = byId("transcript").scrollHeight;
  if (!byId("data").hidden) reloadData();
  return !(reply instanceof Error);
}

/** Whether the server has executed a command, or has documented it. */
function isKnown(args, reply) {
  const called = `${args.join(" ").toUpperCase()} `;
  return !(reply instanceof Error) || commandDocs?.some(({ name }) => called.startsWith(`${name} `));
}

async function replyTo(db, args) {
  const name = args[0].toLowerCase();
  if (name === "select") throw new Error(`SELECT needs a database from 0 to ${DATABASES - 1}`);
  if (["multi", "exec", "discard", "watch"].includes(name)) {
    throw new Error("each line executes on its own; for a transaction, use EVAL");
  }

  const question = QUESTIONS.find(([pattern]) => pattern.test(args.join(" ").toLowerCase()))?.[1];
  if (question && !(await askAtLine(`${question(db, args[1])} This can't be undone.`, "Delete"))) {
    throw new Error("cancelled");
  }

  const [reply] = await runCommands(db, [args]);
  return reply;
}

async function askAtLine(question, action) {
  // Chromium gives the focus back after a dialog, but not the caret.
  line.blur();
  const isWanted = await confirmed(question, action);
  line.focus();
  return isWanted;
}

/** Executes lines after the earlier ones. A line may rely on those before it, so an error ends them. */
function submitLines(lines) {
  let hasFailed = false;
  for (const text of lines) {
    // A line acts on the database that is shown now, even if it must wait for earlier ones.
    const db = Number(byId("command-database").value);
    const selected = text.match(SELECT)?.[2];
    if (selected) selectDatabase(selected);
    running = running.then(async () => {
      hasFailed = !(await runLine(db, text, hasFailed));
    });
  }
}

/** The field would join pasted lines to one command. So they run one by one, if the user agrees. */
async function pasteLines(event) {
  const pasted = (event.clipboardData ?? event.dataTransfer).getData("text/plain");
  const text = line.value.slice(0, line.selectionStart) + pasted + line.value.slice(line.selectionEnd);
  const lines = text.split(/[\r\n]/).map((part) => part.trim()).filter(Boolean);
  if (lines.length < 2) return;

  event.preventDefault();
  if (!(await askAtLine(`Run these ${lines.length} commands, one by one?\n\n${lines.join("\n")}`, "Run"))) return;
  line.value = "";
  submitLines(lines);
}

function remember(text) {
  if (earlier.lines.at(-1) !== text) earlier.lines = [...earlier.lines, text].slice(-HISTORY_MAX);
  // A reload signs a user out, and the next one must not see these lines.
  if (session.login) return;
  try {
    sessionStorage.setItem("commands", JSON.stringify(earlier.lines));
  } catch {
    // The storage is full. The history then lasts until the page is reloaded.
  }
}

/** Shows an older (1) or a newer (-1) line. Position 0 is what the user was typing. */
function recall(step) {
  if (earlier.at === 0) earlier.typed = line.value;
  earlier.at = Math.max(0, Math.min(earlier.at + step, earlier.lines.length));
  line.value = earlier.at ? earlier.lines.at(-earlier.at) : earlier.typed;
}

/** Without the right to `COMMAND DOCS`, there are just no suggestions. */
async function loadCommandDocs() {
  commandDocs = [];
  const docs = await runCommand(0, ["COMMAND", "DOCS"]).catch(() => null);
  const asText = (reply) => (Array.isArray(reply) ? reply.map(asText) : textOf(reply));
  commandDocs = docs && describeCommands(asText(docs)).sort((a, b) => a.name.localeCompare(b.name));
  showSuggestions();
}

/** Flattens the reply of `COMMAND DOCS`. A command with subcommands is listed as those. */
function describeCommands(docs) {
  return pairs(docs).flatMap(([name, fields]) => {
    const { summary, subcommands, arguments: args = [] } = Object.fromEntries(pairs(fields));
    if (subcommands) return describeCommands(subcommands);
    return [{ name: name.replace("|", " ").toUpperCase(), syntax: args.map(syntaxOf).join(" "), summary }];
  });
}

function syntaxOf(argument) {
  const { name, type, token, flags = [], arguments: parts } = Object.fromEntries(pairs(argument));
  let text = parts?.map(syntaxOf).join(type === "oneof" ? " | " : " ") ?? token ?? name;
  if (flags.includes("multiple")) text += " …";
  if (flags.includes("optional")) return `[${text}]`;
  return type === "oneof" ? `<${text}>` : text;
}

/** The commands that the typed text begins, or else the one that it calls. */
function suggestions() {
  const typed = line.value.trimStart().toUpperCase().replace(/\s+/g, " ");
  const matches = ({ name }) => name.startsWith(typed) || typed.startsWith(`${name} `);
  return typed ? (commandDocs ?? []).filter(matches).slice(0, SUGGESTIONS_MAX) : [];
}

function showSuggestions() {
  const item = ({ name, syntax, summary }) =>
    element("li", {}, element("code", {}, element("b", {}, name), ` ${syntax}`), element("span", {}, summary));
  show(byId("suggestions"), suggestions().map(item));
}

/** Completes the name of the first suggestion. Returns false if there is nothing to complete. */
function complete() {
  const name = suggestions()[0]?.name;
  if (!name || name.length < line.value.trimStart().length) return false;
  line.value = `${name} `;
  return true;
}

line.addEventListener("input", showSuggestions);
line.addEventListener("keydown", (event) => {
  const step = { ArrowUp: 1, ArrowDown: -1 }[event.key];
  if (step) recall(step);
  if (step || (event.key === "Tab" && !event.shiftKey && complete())) event.preventDefault();
  showSuggestions();
});
byId("command-form").addEventListener("submit", (event) => {
  event.preventDefault();
  const text = line.value.trim();
  line.value = "";
  earlier.at = 0;
  showSuggestions();
  if (text) submitLines([text]);
});
line.addEventListener("paste", pasteLines);
line.addEventListener("drop", pasteLines);
for (let db = 0; db < DATABASES; db += 1) byId("command-database").append(new Option(db, db));
byId("command-database").addEventListener("change", ({ target }) => selectDatabase(target.value));
