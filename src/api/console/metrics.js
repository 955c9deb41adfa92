"use strict";

// Request rates and latencies, from two readings of the histogram in /metrics.

const DURATIONS = /^sage_request_duration_seconds_bucket\{([^}]*)\} (\S+)/gm;
const LABEL = /(\w+)="([^"]*)"/g;

/** The HTTP operations on keys. The console's own requests for the cluster's state don't count. */
const DATA_OPERATIONS = new Set([
  "getValue",
  "putValue",
  "deleteValue",
  "touchValue",
  "addToCounter",
  "transact",
  "batch",
  "listKeys",
  "deleteKeys",
  "countKeys",
]);

/** Redis commands are in upper case. */
const isCounted = (operation) => DATA_OPERATIONS.has(operation) || !/[a-z]/.test(operation);

/** The memory and the Redis clients of the process. */
function readGauges(metrics) {
  const value = (line) => Number(metrics.match(line)?.[1] ?? 0);
  return {
    memory: value(/^process_resident_memory_bytes (\S+)/m),
    clients: value(/^sage_connections\{.*kind="redis".*\} (\S+)/m),
  };
}

/**
 * Adds up the histograms of all commands: for each bound in seconds, how many took at most that
 * long; how many have failed; and the calls of each. Null if the server has no such histogram.
 */
function readDurations(metrics) {
  const buckets = new Map();
  const calls = new Map();
  let failed = 0;
  let found = false;
  for (const [, list, count] of metrics.matchAll(DURATIONS)) {
    found = true;
    const labels = Object.fromEntries(
      [...list.matchAll(LABEL)].map(([, name, value]) => [name, value]),
    );
    if (!isCounted(labels.operation)) continue;
    const bound = labels.le === "+Inf" ? Infinity : Number(labels.le);
    buckets.set(bound, (buckets.get(bound) ?? 0) + Number(count));
    if (bound !== Infinity) continue;
    calls.set(labels.operation, (calls.get(labels.operation) ?? 0) + Number(count));
    if (labels.status >= "500") failed += Number(count);
  }
  return found ? { buckets, calls, failed } : null;
}

/** What happened between two readings that are `seconds` apart. Null if the server has restarted. */
function compareDurations(before, after, seconds) {
  const bounds = [...after.buckets.keys()].sort((a, b) => a - b);
  const counts = bounds.map((bound) => [
    bound,
    after.buckets.get(bound) - (before.buckets.get(bound) ?? 0),
  ]);
  const requests = counts.at(-1)?.[1] ?? 0;
  const failed = after.failed - before.failed;
  if (requests < 0 || failed < 0) return null;
  const rate = ([name, calls]) => [name, (calls - (before.calls.get(name) ?? 0)) / seconds];
  return {
    commands: [...after.calls].map(rate),
    rate: requests / seconds,
    failures: failed / seconds,
    p50: quantile(counts, 0.5),
    p99: quantile(counts, 0.99),
  };
}

/** A quantile from counts up to each bound, as Prometheus estimates it. Null without requests. */
function quantile(counts, share) {
  const rank = share * (counts.at(-1)?.[1] ?? 0);
  if (rank === 0) return null;
  const at = counts.findIndex(([, count]) => count >= rank);
  const [bound, count] = counts[at];
  const [lower, below] = counts[at - 1] ?? [0, 0];
  return bound === Infinity ? lower : lower + ((bound - lower) * (rank - below)) / (count - below);
}
