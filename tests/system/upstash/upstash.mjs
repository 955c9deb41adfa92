// Uses Upstash's packages as an application does. The user may use only the keys `app:*`.
import assert from "node:assert/strict";

import { Ratelimit } from "@upstash/ratelimit";
import { Redis } from "@upstash/redis";

const redis = Redis.fromEnv();
const isRestricted = process.argv[2] === "restricted";

// Values of all kinds come back as they were written.
for (const value of ["OK", "ë 😀", 1.5, true, { nested: [1, null] }]) {
  assert.equal(await redis.set("app:value", value, { ex: 100 }), "OK");
  assert.deepEqual(await redis.get("app:value"), value);
}
await redis.hset("app:user", { name: "Ann", age: 30 });
assert.deepEqual(await redis.hgetall("app:user"), { name: "Ann", age: 30 });
await redis.zadd("app:board", { score: 2.5, member: "ann" }, { score: 1, member: "bob" });
assert.deepEqual(await redis.zrange("app:board", 0, -1, { withScores: true }), ["bob", 1, "ann", 2.5]);
await redis.xadd("app:events", "1-1", { kind: "login" });
assert.deepEqual(await redis.xrange("app:events", "-", "+"), { "1-1": { kind: "login" } });
await redis.json.set("app:doc", "$", { tags: ["a"] });
assert.deepEqual(await redis.json.get("app:doc", "$.tags"), [["a"]]);
assert.equal(await redis.createScript("return ARGV[1]").exec([], ["cached"]), "cached");

assert.deepEqual(await redis.pipeline().rpush("app:jobs", "a", "b").lpop("app:jobs").exec(), [2, "a"]);
assert.deepEqual(await redis.multi().decrby("app:ann", 5).incrby("app:bob", 5).exec(), [-5, 5]);

// The client merges these callers into one pipeline.
const callers = await Promise.allSettled([
  redis.incr("app:count"),
  redis.lpop("app:user"),
  redis.set("app:value", undefined),
  redis.set("other", 1),
  redis.incr("app:count"),
]);
const outcomes = callers.map(({ value, reason }) => value ?? reason.message.match(/[A-Z]{3,}/)[0]);
assert.deepEqual(outcomes, [1, "WRONGTYPE", "ERR", isRestricted ? "NOPERM" : "OK", 2]);

// Of many concurrent requests, each limiter admits exactly its limit.
const limiters = {
  fixed: Ratelimit.fixedWindow(10, "1000 d"),
  sliding: Ratelimit.slidingWindow(10, "1000 d"),
  bucket: Ratelimit.tokenBucket(1, "1000 d", 10),
};
for (const [name, limiter] of Object.entries(limiters)) {
  // With its default timeout, the library would admit the requests of a slow machine.
  const options = { prefix: `app:${name}`, analytics: true, ephemeralCache: false, timeout: 0 };
  const limit = new Ratelimit({ redis, limiter, ...options });
  const results = await Promise.all(Array.from({ length: 50 }, () => limit.limit("ann")));
  await Promise.all(results.map(({ pending }) => pending));
  assert.equal(results.filter(({ success }) => success).length, 10, name);

  assert.equal((await limit.getRemaining("ann")).remaining, 0, name);
  await limit.resetUsedTokens("ann");
  assert.equal((await limit.limit("ann")).success, true, name);
}
