"use strict";

// Requests to this server. All paths are relative, so the console also works behind a proxy that
// serves it in a folder.

/** How much the server's clock is ahead of this one, in milliseconds. */
let clockAhead = 0;

const serverNow = () => Date.now() + clockAhead;

/** The time until a key or field expires; empty if it doesn't. */
function timeLeft(expires) {
  if (!expires) return "";
  return expires > serverNow() ? formatSpan(expires - serverNow()) : "expired";
}

/** How often a request is sent if it is safe to repeat. A load balancer may then choose another node. */
const ATTEMPTS_MAX = 3;

/** A header with which a write takes effect once, however often it is sent. */
function once() {
  return { "Idempotency-Key": crypto.getRandomValues(new Uint32Array(4)).join("-") };
}

/** Sends a request as the user, who may have to sign in first. */
async function send(method, path, query, options = {}) {
  const isRepeatable = method === "GET" || options.headers?.["Idempotency-Key"];
  let doubt;
  for (let attempt = 1; ; attempt += 1) {
    await session.needed?.promise;
    const { login } = session;
    try {
      return await sendAs(login, method, path, query, options);
    } catch (error) {
      if (error.kind === "unauthorized") {
        requireLogin(login);
        continue;
      }
      // A later refusal says nothing about an earlier attempt of a write.
      if (method !== "GET" && error.isInDoubt) doubt = error;
      const mayWork = error.kind === "unreachable" && error.code !== "timeout";
      if (!isRepeatable || !mayWork || attempt >= ATTEMPTS_MAX) throw doubt ?? error;
    }
  }
}

/**
 * Sends a request once. Fails unless the status is 2xx, or the server's own and in `accept`.
 * `timeout` is in milliseconds.
 */
async function sendAs(login, method, path, query, { accept = [], timeout = 0, isStream = false, ...options }) {
  // The document's own URL may have credentials, which `fetch` would refuse.
  const url = new URL(`${path}?${new URLSearchParams(query)}`, location.origin + location.pathname);
  const headers = { ...options.headers, ...loginHeaders(login) };
  const signal = timeout ? AbortSignal.timeout(timeout) : options.signal;
  let response;
  try {
    response = await fetch(url, { method, ...options, headers, signal, cache: "no-store" });
    // A body that breaks off is no response, either.
    if (!isStream) await response.clone().arrayBuffer();
  } catch {
    throw RequestError.silence(signal?.aborted ? "timeout" : undefined);
  }
  // A proxy that has no server may answer 404, too.
  const isAccepted = accept.includes(response.status) && (response.status !== 404 || response.headers.has("x-sage-index"));
  if (!response.ok && !isAccepted) throw await RequestError.of(response);

  const date = Date.parse(response.headers.get("date"));
  if (date) clockAhead = date - Date.now();
  return response;
}

/**
 * Reads what is current. If a group can't tell, because it has lost its majority, reads what one of
 * its replicas has: then the response has the header `x-sage-lag`.
 */
async function read(path, query, options) {
  try {
    return await send("GET", path, { timeout: "2s", ...query }, options);
  } catch (error) {
    if (error.kind !== "unavailable") throw error;
    return send("GET", path, { ...query, consistency: "stale" }, options);
  }
}

/** The types of values and their content types. */
const VALUE_TYPES = [
  ["json", "application/json"],
  ["text", "text/plain; charset=utf-8"],
  ["bytes", "application/octet-stream"],
];

/** The value of a key as it is stored, or null if the key has none. */
async function readValue(key, query = {}) {
  const response = await read("kv", { key, raw: true, ...query }, { accept: [404] });
  if (response.status === 404) return null;
  const header = (name) => response.headers.get(name);
  const bytes = new Uint8Array(await response.arrayBuffer());
  // Proxies may change the charset.
  const [essence] = header("content-type").split(";");
  const plain = VALUE_TYPES.find(([, contentType]) => contentType.startsWith(essence))?.[0];
  // Redis clients write values of other types, such as `hash`.
  const type = header("x-sage-type") ?? plain;
  return {
    key,
    type,
    bytes,
    // `ignoreBOM` keeps a byte order mark.
    text: type === "bytes" ? "" : new TextDecoder("utf-8", { ignoreBOM: true }).decode(bytes),
    // A proxy that compresses the response changes `"17"` to `W/"17"` or `"17-gzip"`.
    version: Number(header("etag").match(/\d+/)[0]),
    written: Number(header("x-sage-ts")),
    expires: Number(header("x-sage-expires") ?? 0),
    // A large collection comes in pages.
    page: header("x-sage-page")?.match(/\d+/g).map(Number),
    isStale: response.headers.has("x-sage-lag"),
  };
}

/** The name of the shard that owns a key. */
async function readShard(key) {
  const response = await send("GET", "route", { key });
  return (await response.json()).shard;
}

/**
 * Writes a value if the key still has this version. `lifetime` has the `ttl`, if there is one.
 * Returns the value as it is stored, or null after a conflict.
 */
async function writeValue(key, version, value, lifetime) {
  const put = value.type === "document" ? putDocument : putString;
  const stored = await put(key, version, value, lifetime);
  if (!stored) return null;

  const { text, ts, expires = 0 } = stored;
  const bytes = new TextEncoder().encode(text);
  return { key, type: value.type, text, bytes, version: stored.version, written: ts, expires };
}

async function putString(key, version, { type, text }, lifetime) {
  const [, contentType] = VALUE_TYPES.find(([name]) => name === type);
  const headers = { ...ifStill(version), ...once(), "Content-Type": contentType };
  const response = await send("PUT", "kv", { key, ...lifetime }, { accept: [412], headers, body: text });
  return response.status === 412 ? null : { ...(await response.json()), text };
}

/** `text` must be valid JSON. The transaction reads it back, because the server normalizes it. */
async function putDocument(key, version, { type, text }, lifetime) {
  // The text is spliced in, because parsing it would round big numbers and reorder members.
  const members = JSON.stringify({ op: "put", key, type, ...lifetime }).slice(1, -1);
  const put = `{${members},"value":${text}}`;
  const get = JSON.stringify({ op: "get", key });
  const body = `{"if":[${JSON.stringify({ key, version })}],"then":[${put},${get}]}`;

  const response = await send("POST", "txn", {}, { headers: once(), body });
  const { succeeded, results } = jsonMembers(await response.text());
  if (succeeded !== "true") return null;

  const [written, stored] = jsonParts(results);
  // The response to a retry lacks a long value.
  return { ...JSON.parse(written), text: jsonMembers(stored).value ?? text };
}

/** The condition that the key still has a version; 0 means that it has no value. */
function ifStill(version) {
  return version ? { "If-Match": `"${version}"` } : { "If-None-Match": "*" };
}
