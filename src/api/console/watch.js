// @ts-check
"use strict";

// Follows the changes of keys. An `EventSource` could send no token, and tells no reason if it is
// refused. So this reads the server's events with `fetch`.

/** The pause before a watch is opened again, in milliseconds. */
const REOPEN_MS = 1000;
/** The server sends an event every 2 s. After this many milliseconds without, it is gone. */
const SILENCE_MS_MAX = 10_000;

/**
 * @typedef {object} WatchListener
 * @property {(kind: string, data: string) => void} onChange
 * @property {() => void} onGap The server no longer knows all changes since the last one.
 * @property {(state: "open" | "lost" | "refused", error: RequestError | null) => void} onState
 */

/**
 * Reports every change of keys with a prefix, until the returned function is called. After a
 * failure, the stream continues behind the last change, so nothing is lost or repeated.
 *
 * @param {string} prefix
 * @param {WatchListener} listener
 * @returns {() => void}
 */
function watchKeys(prefix, { onChange, onGap, onState }) {
  const stopped = new AbortController();
  let since = "";

  const follow = async () => {
    const silent = new AbortController();
    const signal = AbortSignal.any([stopped.signal, silent.signal]);
    await session.needed?.promise;
    let timer = setTimeout(() => silent.abort(), SILENCE_MS_MAX);

    const response = await send("GET", "watch", { prefix, since }, { signal, isStream: true });
    onState("open", null);
    for await (const { id, event, data } of serverEvents(response)) {
      if (signal.aborted) return;
      clearTimeout(timer);
      timer = setTimeout(() => silent.abort(), SILENCE_MS_MAX);

      since = id ?? since;
      if (event && event !== "position") onChange(event, data);
    }
  };

  const run = async () => {
    while (!stopped.signal.aborted) {
      const failure = await follow().catch((error) => error);
      if (stopped.signal.aborted) return;

      const error = failure instanceof RequestError ? failure : null;
      if (error?.code === "compacted") {
        since = "";
        onGap();
      } else if (error && !error.isTransient) {
        onState("refused", error);
        return;
      } else {
        onState("lost", error);
      }
      await new Promise((resolve) => setTimeout(resolve, REOPEN_MS));
    }
  };

  run();
  return () => stopped.abort();
}

/**
 * The fields of each event. The server ends lines with LF, and sends each field once.
 *
 * @param {Response} response
 * @returns {AsyncGenerator<Record<string, string>>}
 */
async function* serverEvents(response) {
  const reader = /** @type {ReadableStream} */ (response.body)
    .pipeThrough(new TextDecoderStream())
    .getReader();
  /** @type {Record<string, string>} */
  let fields = {};
  let unfinished = "";

  for (let chunk = await reader.read(); !chunk.done; chunk = await reader.read()) {
    const lines = chunk.value.split("\n");
    lines[0] = unfinished + lines[0];
    unfinished = lines.pop() ?? "";

    for (const text of lines) {
      if (text) {
        const colon = text.indexOf(": ");
        fields[text.slice(0, colon)] = text.slice(colon + 2);
      } else {
        yield fields;
        fields = {};
      }
    }
  }
}
