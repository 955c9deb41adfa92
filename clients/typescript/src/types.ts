// Arguments and results. Their fields are those of the HTTP API; see docs/api.md.

export type Json = string | number | boolean | null | Json[] | { [name: string]: Json };

/** A string is stored as text, a `Uint8Array` as bytes, and anything else as JSON. */
export type Value = string | number | boolean | null | object;

export type Duration = `${number}${"ms" | "s" | "m" | "h" | "d"}`;

export interface Item {
  key: string;
  /** Missing with `keysOnly`, and in some events of a watch. */
  value?: Json | Uint8Array;
  type?: "bytes" | "hash" | "list" | "set" | "zset" | "stream" | "document";
  /** Versions stay below 2^53, so a number represents them exactly. */
  version: number;
  ts: number;
  expires?: number;
  /** Set if `value` is only the first page of a large collection. `get` reads all pages. */
  page?: { from: number; to: number; of: number };
}

export interface Written {
  version: number;
  ts: number;
  expires?: number;
  /** After `delete`: whether the key had a value. */
  existed?: boolean;
}

export interface RetryOptions {
  /** Identifies the write across calls and processes. By default each call has a random one. */
  idempotencyKey?: string;
}

export interface WriteOptions extends RetryOptions {
  /** The key must have this version, no value, or any value. Otherwise: `version_mismatch`. */
  condition?: number | "absent" | "present";
}

export interface PutOptions extends WriteOptions {
  ttl?: Duration | "keep";
  type?: "document";
}

export interface CommandOptions extends RetryOptions {
  /** With `false`, there is no idempotency key, and no retry after an unknown outcome. */
  deduplicate?: boolean;
}

export interface ReadOptions {
  consistency?: "linearizable" | "stale";
}

export interface ScanOptions extends ReadOptions {
  prefix?: string;
  start?: string;
  end?: string;
  /** The maximum number of keys in one page. */
  limit?: number;
  reverse?: boolean;
  keysOnly?: boolean;
}

export interface Page {
  items: Item[];
  cursor: string | null;
}

export type Compare = { key: string } & (
  | { version: number }
  | { exists: boolean }
  | { value: Value }
  | { min: number }
  | { max: number }
);

export type Op = { key: string } & (
  | { op: "get" | "delete" }
  | { op: "put"; value: Value; ttl?: Duration | "keep"; type?: Item["type"] }
  | { op: "incr"; by?: number; ttl?: Duration }
  | { op: "touch"; ttl: Duration | "none" }
);

export interface OpAnswer extends Partial<Written>, Pick<Item, "value" | "type"> {
  status: number;
  found?: boolean;
  /** `reply_dropped` after a retry, if the value of a `get` was too large for the shard to remember. */
  code?: string;
  error?: string;
}

export interface TxnAnswer {
  succeeded: boolean;
  results: OpAnswer[];
  version: number;
}

export type Command = (string | number)[];

export type CommandAnswer = { result: Json } | { error: string };

export type WatchEvent = { kind: "reset"; items: Item[] } | { kind: "put" | "delete" | "expire"; item: Item };
