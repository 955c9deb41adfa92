"use strict";

// Sends Redis commands. A reply is null, a `BigInt`, a `Uint8Array`, a `ReplyError`, or an array of
// replies. So neither large integers nor binary strings are changed.

class ReplyError extends Error {}

/** Sends commands as a pipeline, and returns their replies. */
async function runCommands(db, commands, options = {}) {
  const headers = { "Upstash-Encoding": "base64" };
  const response = await send("POST", "pipeline", { db }, { headers, body: JSON.stringify(commands), ...options });
  return jsonParts(await response.text()).map(parseReply);
}

/** Sends one command. Fails if its reply is an error. */
async function runCommand(db, args, headers = {}) {
  const options = { headers: { ...headers, "Upstash-Encoding": "base64" }, body: JSON.stringify(args) };
  return parseReply(await (await send("POST", "./", { db }, options)).text());
}

function parseReply(json) {
  if (json === "null") return null;
  if (json === '"OK"') return new TextEncoder().encode("OK");
  if (json.startsWith("[")) return jsonParts(json).map(parseReply);
  if (json.startsWith('"')) return Uint8Array.from(atob(JSON.parse(json)), (letter) => letter.charCodeAt(0));
  if (!json.startsWith("{")) return BigInt(json);

  const { result, error } = jsonMembers(json);
  return error ? new ReplyError(JSON.parse(error)) : parseReply(result);
}

/** The text of bytes; undefined if they are not UTF-8. */
function textOf(bytes) {
  try {
    return new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(bytes);
  } catch {
    return undefined;
  }
}
