// The TypeScript client of SageDB, over its HTTP API. See docs/clients.md.

import { Buffer } from "node:buffer";
import { randomUUID } from "node:crypto";
import { ClientError } from "./error.js";
import { type ApiRequest, type ClientOptions, pause, Transport } from "./transport.js";
import type {
  Command,
  CommandAnswer,
  CommandOptions,
  Compare,
  Duration,
  Item,
  Json,
  Op,
  Page,
  PutOptions,
  ReadOptions,
  RetryOptions,
  ScanOptions,
  TxnAnswer,
  Value,
  WatchEvent,
  WriteOptions,
  Written,
} from "./types.js";

export { ClientError, type Outcome } from "./error.js";
export type { ClientOptions } from "./transport.js";
export type * from "./types.js";

const SCAN_ALL_PAGE_KEYS = 1000;

/** A client of one cluster. It fails over between `urls`, and each of its writes takes effect once. */
export class Client {
  readonly #transport: Transport;

  constructor(urls: string[], options: ClientOptions = {}) {
    this.#transport = new Transport(urls, options);
  }

  /** Reads a key. If a large collection changes between its pages, the error is `version_mismatch`. */
  async get(key: string, { consistency }: ReadOptions = {}): Promise<Item | null> {
    const read = (from?: number) => this.#read<Item & { found: boolean }>("/kv", { key, consistency, from });

    let { found, page, ...item } = await read();
    if (!found) return null;

    while (page && page.to < page.of) {
      const next = await read(page.to);
      if (next.version !== item.version) {
        const message = "the collection has changed while its pages were read";
        throw new ClientError(message, "version_mismatch", "not_applied", 412, next.version);
      }
      if (Array.isArray(item.value)) item.value = item.value.concat(next.value as Json[]);
      else item.value = { ...(item.value as object), ...(next.value as object) };
      page = next.page;
    }
    return decode({ ...item, key });
  }

  async put(key: string, value: Value, options: PutOptions = {}): Promise<Written> {
    const { ttl, type } = options;
    const [contentType, body] = content(value, options);
    const headers = { "Content-Type": contentType };
    return this.#write({ method: "PUT", path: "/kv", query: { key, ttl, type }, headers, body }, options);
  }

  async delete(key: string, options: WriteOptions = {}): Promise<Written> {
    return this.#write({ method: "DELETE", path: "/kv", query: { key } }, options);
  }

  /** Gives a value a new time to live. Its version stays the same. */
  async touch(key: string, ttl: Duration | "none", options: WriteOptions = {}): Promise<Written> {
    return this.#write({ method: "POST", path: "/kv/touch", query: { key, ttl } }, options);
  }

  /** Adds to a counter, and returns the sum in `value`. `ttl` applies only to a new counter. */
  async incr(
    key: string,
    by = 1,
    options: WriteOptions & { ttl?: Duration } = {},
  ): Promise<Written & { value: number }> {
    return this.#write({ method: "POST", path: "/kv/incr", query: { key, by, ttl: options.ttl } }, options);
  }

  /** Atomically executes `then` if all conditions in `compare` hold, and `otherwise` if not. */
  async txn(compare: Compare[], then: Op[], otherwise: Op[] = [], options: RetryOptions = {}) {
    // biome-ignore lint/suspicious/noThenProperty: the API names this field
    const json = { if: compare.map(encode), then: then.map(encode), else: otherwise.map(encode) };
    const answer = await this.#post<TxnAnswer>("/txn", json, options);
    answer.results.forEach(decode);
    return answer;
  }

  /** Executes a Redis command, and returns its reply. */
  async command(command: Command, options: CommandOptions = {}): Promise<Json> {
    return (await this.#post<{ result: Json }>("/", command, options)).result;
  }

  /** Executes Redis commands atomically, as between `MULTI` and `EXEC`. */
  async multiExec(commands: Command[], options: CommandOptions = {}): Promise<CommandAnswer[]> {
    return this.#post("/multi-exec", commands, options);
  }

  async count(prefix = ""): Promise<number> {
    return (await this.#read<{ count: number }>("/count", { prefix })).count;
  }

  /** Lists one page: the first, or the one after `cursor`. Only a cursor of `null` marks the last. */
  async scan({ keysOnly, ...options }: ScanOptions = {}, cursor?: string): Promise<Page> {
    const page = await this.#read<Page>("/keys", { ...options, keys_only: keysOnly, cursor });
    page.items.forEach(decode);
    return page;
  }

  /** Lists the keys of all pages. */
  async *scanAll(options: ScanOptions = {}): AsyncGenerator<Item> {
    let cursor: string | undefined;
    do {
      const page = await this.scan({ limit: SCAN_ALL_PAGE_KEYS, ...options }, cursor);
      yield* page.items;
      cursor = page.cursor ?? undefined;
    } while (cursor !== undefined);
  }

  /**
   * Yields a `reset` with all keys that have the prefix, and then each change. After that first event,
   * the watch outlasts any outage. If the servers no longer have the changes that it has missed, it
   * yields another `reset`.
   */
  async *watch(prefix: string, { signal }: { signal?: AbortSignal } = {}): AsyncGenerator<WatchEvent> {
    let since: string | undefined;
    let listed: Map<string, number> | undefined;

    while (!signal?.aborted) {
      try {
        for await (const { id, event: kind, data } of this.#transport.events({ prefix, since }, signal)) {
          // A stream begins with its position. Listing after that leaves no gap.
          if (since === undefined) {
            const items = [];
            for await (const item of this.scanAll({ prefix })) items.push(item);
            listed = new Map(items.map((item) => [item.key, item.version]));
            yield { kind: "reset", items };
          }
          since = id ?? since;
          if (kind !== "put" && kind !== "delete" && kind !== "expire") continue;

          // The list may have shown this change already.
          const item = decode<Item>(JSON.parse(data));
          if (item.version > (listed?.get(item.key) ?? 0)) yield { kind, item };
        }
      } catch (error) {
        if (!(error instanceof ClientError)) throw error;
        if (error.code === "compacted") since = undefined;
        else if (!listed || !error.isTransient) throw error;
      }
      await pause();
    }
  }

  #read<T>(path: string, query: ApiRequest["query"]): Promise<T> {
    return this.#transport.send({ method: "GET", path, query });
  }

  #post<T>(path: string, json: object, options: CommandOptions): Promise<T> {
    const headers = { "Content-Type": "application/json" };
    return this.#write({ method: "POST", path, headers, body: stringify(json) }, options);
  }

  #write<T>(request: ApiRequest, options: WriteOptions & CommandOptions): Promise<T> {
    const { condition, idempotencyKey, deduplicate = true } = options;
    const headers = { ...request.headers };
    if (deduplicate) headers["Idempotency-Key"] = idempotencyKey ?? randomUUID();

    if (condition === "absent") headers["If-None-Match"] = "*";
    else if (condition === "present") headers["If-Match"] = "*";
    else if (condition !== undefined) headers["If-Match"] = `"${condition}"`;

    return this.#transport.send({ ...request, headers });
  }
}

/** The content type and the body of a `PUT`. */
function content(value: Value, { type }: PutOptions): [string, ApiRequest["body"]] {
  // The copy keeps all attempts equal, even if the caller reuses its buffer.
  if (value instanceof Uint8Array) return ["application/octet-stream", new Uint8Array(value).buffer];
  if (typeof value === "string" && type !== "document") return ["text/plain; charset=utf-8", value];
  return ["application/json", stringify(value)];
}

/** Like `JSON.stringify`, which would silently turn `NaN` and `Infinity` into `null`. */
function stringify(json: Value): string {
  return JSON.stringify(json, (_name, value) => {
    if (typeof value === "number" && !Number.isFinite(value)) throw new RangeError(`JSON has no ${value}`);
    return value;
  });
}

/** In JSON, bytes are base64. */
function encode(part: Compare | Op): object {
  if (!("value" in part && part.value instanceof Uint8Array)) return part;
  return { ...part, type: "bytes", value: Buffer.from(part.value).toString("base64") };
}

function decode<T extends Pick<Item, "value" | "type">>(item: T): T {
  if (item.type === "bytes" && typeof item.value === "string") {
    item.value = new Uint8Array(Buffer.from(item.value, "base64"));
  }
  return item;
}
