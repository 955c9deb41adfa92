"use strict";

// Splits and indents JSON text. `JSON.parse` would round big numbers, drop repeated names and
// reorder numeric ones, so stored JSON never goes through it.

/** A string, a punctuation mark, or a number or word. */
const JSON_TOKEN = /"[^"\\]*(?:\\.[^"\\]*)*"|[{}[\]:,]|[^\s{}[\]:,"]+/g;

/** The ways in which programs write JSON on one line: what follows a comma and a colon. */
const JSON_STYLES = [
  ["", ""],
  [" ", " "],
];

/** Writes JSON on one line. */
function joinJson(text, [afterComma, afterColon]) {
  const spaced = { ",": `,${afterComma}`, ":": `:${afterColon}` };
  return (text.match(JSON_TOKEN) ?? []).map((token) => spaced[token] ?? token).join("");
}

/** The style of JSON on one line; undefined if `joinJson` would not give the same text. */
function jsonStyle(text) {
  return JSON_STYLES.find((style) => joinJson(text, style) === text);
}

/** A longer array of numbers counts as a vector. */
const SHORT_ARRAY_MAX = 8;

/** Writes each member and element on a line of its own, but a vector on one line. */
function indentJson(text) {
  let lines = "";
  let depth = 0;
  let before = "";
  const breakLine = () => `\n${"  ".repeat(depth)}`;
  for (const token of text.match(JSON_TOKEN) ?? []) {
    const opened = before === "{" || before === "[";
    const closes = token === "}" || token === "]";
    if (closes) depth -= 1;
    if (opened !== closes || before === ",") lines += breakLine();
    lines += token === ":" ? ": " : token;
    if (token === "{" || token === "[") depth += 1;
    before = token;
  }

  // This can't match within a string, which has no line breaks.
  return lines.replace(/\[\n[-+.,\deE\s]+\]/g, (array) =>
    array.split(",").length > SHORT_ARRAY_MAX ? joinJson(array, JSON_STYLES[1]) : array,
  );
}

/** The elements of an array, or the names and values of an object alternating, each as text. */
function jsonParts(text) {
  const parts = [];
  let depth = 0;
  let start = 0;
  for (const { 0: token, index } of text.matchAll(JSON_TOKEN)) {
    const opens = token === "{" || token === "[";
    const closes = token === "}" || token === "]";
    if (depth === 1 && (closes || token === "," || token === ":")) {
      const part = text.slice(start, index).trim();
      if (part) parts.push(part);
    }
    depth += opens - closes;
    if (depth === 1 && (opens || token === "," || token === ":")) start = index + 1;
  }
  return parts;
}

/** The members of an object by name. Each value is its own text. */
function jsonMembers(text) {
  const parts = jsonParts(text);
  const members = {};
  for (let at = 0; at < parts.length; at += 2) members[JSON.parse(parts[at])] = parts[at + 1];
  return members;
}

/** What is wrong with JSON that the user has typed. */
function jsonError(text) {
  try {
    JSON.parse(text);
    return undefined;
  } catch (error) {
    return error.message;
  }
}
