"use strict";

// Keys as Redis clients see them. Over HTTP, a database and each byte that is not UTF-8 are
// characters from U+10FF00 on.

const ESCAPES = 0x10ff00;
const DATABASES = 16;

/** A text with its escaped bytes and control characters as `\xff`. */
function readable(text) {
  const hex = (letter) => `\\x${(letter.codePointAt(0) & 0xff).toString(16).padStart(2, "0")}`;
  return text.replace(/[\0-\x08\x0e-\x1f\u{10ff80}-\u{10ffff}]/gu, hex);
}

/** The bytes that a text with escapes stands for. */
function bytesOf(text) {
  const encoder = new TextEncoder();
  const bytes = [];
  for (const letter of text) {
    const escaped = letter.codePointAt(0) - ESCAPES;
    if (escaped >= 0) bytes.push(escaped);
    else bytes.push(...encoder.encode(letter));
  }
  return Uint8Array.from(bytes);
}

function databaseOf(key) {
  const number = key.codePointAt(0) - ESCAPES;
  return number > 0 && number < DATABASES ? number : 0;
}

/** The name of a key within its database. */
function nameOf(key) {
  return readable(redisNameOf(key)) || '""';
}

/** The name, with the database unless that is 0. */
function fullNameOf(key) {
  return `${databaseOf(key) ? `[db ${databaseOf(key)}] ` : ""}${nameOf(key)}`;
}

/** The key for a name that the user has typed. */
function keyIn(database, name) {
  return `${database ? String.fromCodePoint(ESCAPES + database) : ""}${name}`;
}

/** Whether a text has no escaped bytes, so that a command can send it. */
function isText(text) {
  return !/[\u{10ff80}-\u{10ffff}]/u.test(text);
}

/** A key without its database. If that is text, a command can name the key. */
function redisNameOf(key) {
  return key.replace(/[\u{10ff00}-\u{10ff7f}]/gu, "");
}
