// Sends a request to one server after the other, until one responds or the call times out.

import { createParser, type EventSourceMessage } from "eventsource-parser";
import { ClientError, type Outcome } from "./error.js";

const TIMEOUT_DEFAULT_MS = 10_000;
/** A call has time for this many silent servers. */
const SILENT_SERVERS_MAX = 3;
/** The server times out this much earlier than the client, so that its response arrives in time. */
const MARGIN_MS = 200;
const SERVER_TIMEOUT_MAX_MS = 60_000;
/** The pause before all servers are tried again. */
const RETRY_PAUSE_MS = 200;
/** A live server sends a position every 2 s. */
const WATCH_SILENCE_MAX_MS = 6_000;
/** Redis commands accept no `timeout`. */
const COMMAND_PATHS = ["/", "/multi-exec"];
/** The errors of Node.js after which nothing was sent. */
const CONNECT_ERRORS = ["ECONNREFUSED", "ENOTFOUND", "EAI_AGAIN", "UND_ERR_CONNECT_TIMEOUT"];

export interface ClientOptions {
  /** The limit of each call, with all its attempts and transfers. By default 10 s. */
  timeoutMs?: number;
  /** The token of a user. */
  token?: string;
}

type Query = Record<string, string | number | boolean | undefined>;

export interface ApiRequest {
  method: "GET" | "PUT" | "POST" | "DELETE";
  path: string;
  query?: Query;
  headers?: Record<string, string>;
  body?: string | ArrayBuffer;
}

export class Transport {
  readonly #urls: string[];
  readonly #timeoutMs: number;
  /** A single shard's replica then refuses to scan, instead of returning only its own keys. */
  readonly #headers: Record<string, string> = { "X-Sage-Shard": "*" };
  /** The index of the server that responded last. */
  #preferred = 0;

  constructor(urls: string[], { timeoutMs = TIMEOUT_DEFAULT_MS, token }: ClientOptions) {
    if (urls.length === 0 || !urls.every((url) => /^https?:\/\//.test(url))) {
      throw new TypeError("name at least one server, each as http://host:port or https://host:port");
    }
    this.#urls = urls.map((url) => new URL(url).href.replace(/\/$/, ""));
    this.#timeoutMs = timeoutMs;
    if (token !== undefined) this.#headers.Authorization = `Bearer ${token}`;
  }

  /** Returns the JSON of the response. */
  async send<T>(request: ApiRequest): Promise<T> {
    return (await this.#retry(request)) as T;
  }

  /** The events of one connection, until it ends, is lost, or is silent for too long. */
  async *events(query: Query, signal?: AbortSignal): AsyncGenerator<EventSourceMessage> {
    const response = (await this.#retry({ method: "GET", path: "/watch", query })) as Response;
    const server = this.#preferred;
    const reader = response.body?.pipeThrough(new TextDecoderStream()).getReader();
    const cancel = () => reader?.cancel().catch(() => {});
    signal?.addEventListener("abort", cancel);

    const parsed: EventSourceMessage[] = [];
    const parser = createParser({ onEvent: (event) => parsed.push(event) });
    try {
      while (!signal?.aborted) {
        const timer = setTimeout(cancel, WATCH_SILENCE_MAX_MS);
        const chunk = await reader?.read().catch(() => undefined);
        clearTimeout(timer);
        if (chunk?.value === undefined) break;

        parser.feed(chunk.value);
        yield* parsed.splice(0);
      }
    } finally {
      signal?.removeEventListener("abort", cancel);
      cancel();
    }

    // The server may be frozen, so don't start with it again.
    if (this.#preferred === server) this.#preferred = (server + 1) % this.#urls.length;
  }

  async #retry(request: ApiRequest): Promise<unknown> {
    const deadline = performance.now() + this.#timeoutMs;
    const first = this.#preferred;
    const count = this.#urls.length;
    const isRepeatable = request.method === "GET" || request.headers?.["Idempotency-Key"] !== undefined;
    const shareMs = this.#timeoutMs / (isRepeatable ? Math.min(count, SILENT_SERVERS_MAX) : 1);

    let failure: ClientError | undefined;
    for (let tried = 0; ; tried++) {
      const server = (first + tried) % count;
      try {
        const limitMs = Math.min(shareMs, deadline - performance.now());
        const result = await this.#attempt(this.#urls[server], request, limitMs);
        this.#preferred = server;
        return result;
      } catch (error) {
        if (!(error instanceof ClientError) || error.isFinal) throw error;

        // A later error says nothing about an attempt that may have been applied, and a server that
        // can't be reached says less than one that has responded.
        if (!failure || (failure.outcome !== "unknown" && error.code !== "unreachable")) failure = error;
        if (!error.isTransient || (failure.outcome === "unknown" && !isRepeatable)) throw failure;
      }

      if ((tried + 1) % count === 0) await pause();
      // An attempt without time for its response would only make the outcome unknown.
      if (deadline - performance.now() < 2 * MARGIN_MS) throw failure;
    }
  }

  /** Returns the JSON of a result, or the response itself for a watch. */
  async #attempt(url: string, request: ApiRequest, limitMs: number): Promise<unknown> {
    const { method, path, body } = request;
    const afterSending: Outcome = method === "GET" ? "not_applied" : "unknown";
    const serverMs = Math.min(Math.max(limitMs - MARGIN_MS, limitMs / 2), SERVER_TIMEOUT_MAX_MS);
    const timeout = COMMAND_PATHS.includes(path) ? undefined : `${Math.ceil(serverMs)}ms`;
    const query = encodeQuery({ ...request.query, timeout });
    const headers = new Headers({ ...this.#headers, ...request.headers });

    const abort = new AbortController();
    const timer = setTimeout(() => abort.abort(new Error("timed out")), limitMs);
    let response: Response;
    let text: string;
    try {
      const options = { method, headers, body, signal: abort.signal };
      response = await fetch(`${url}${path}?${query}`, { ...options, redirect: "manual" });
      const isStream = response.headers.get("Content-Type")?.startsWith("text/event-stream");
      if (path === "/watch" && response.ok && isStream) return response;
      text = await response.text();
    } catch (error) {
      const cause = ((error as Error).cause ?? error) as Error & { code?: string };
      if (CONNECT_ERRORS.includes(cause.code ?? "")) {
        throw new ClientError(`can't reach ${url}: ${cause.code}`, "unreachable", "not_applied");
      }
      throw new ClientError(`no response from ${url}: ${cause.message}`, "no_response", afterSending);
    } finally {
      clearTimeout(timer);
    }

    const json = parseObject(text);
    if (json && path !== "/watch" && (response.ok || json.found === false)) return json;
    if (json?.code && json.error) {
      // The error of a Redis command has no outcome, because a script may fail after it has written.
      throw new ClientError(
        json.error,
        json.code,
        json.outcome ?? afterSending,
        response.status,
        json.version,
      );
    }

    // The error page of a proxy says nothing about whether a write was applied.
    const message = `${url} did not respond like a SageDB server: status ${response.status}`;
    throw new ClientError(message, "invalid_response", afterSending);
  }
}

export function pause(): Promise<void> {
  return new Promise((resolve) => setTimeout(resolve, RETRY_PAUSE_MS));
}

/** `URLSearchParams` would replace an unpaired surrogate, and so address another key. This throws. */
function encodeQuery(query: Query): string {
  const pairs = [];
  for (const [name, value] of Object.entries(query)) {
    if (value !== undefined) pairs.push(`${name}=${encodeURIComponent(value)}`);
  }
  return pairs.join("&");
}

interface ResponseBody {
  found?: boolean;
  error?: string;
  code?: string;
  outcome?: Outcome;
  version?: number;
}

function parseObject(text: string): ResponseBody | null {
  try {
    const json = JSON.parse(text);
    return typeof json === "object" ? json : null;
  } catch {
    return null;
  }
}
