-- Makes `count` writes to a range of `keys` keys. The last digit of a key decides its type.
local first, count, keys, ttl_seconds = tonumber(ARGV[1]), tonumber(ARGV[2]), tonumber(ARGV[3]), ARGV[4]

for n = first, first + count - 1 do
  local key = "key:" .. n % keys
  local digit = n % keys % 10

  if digit == 0 then
    redis.call("incr", key)
  elseif digit == 1 then
    redis.call("set", key, string.rep("v", 100), "ex", ttl_seconds)
  elseif digit == 2 then
    redis.call("hincrby", key, "n", 1)
    redis.call("hset", key, "name", n)
  elseif digit == 3 then
    redis.call("rpush", key, n, "job")
  elseif digit == 4 then
    redis.call("sadd", key, n, "a", "b")
    redis.call("spop", key)
  elseif digit == 5 then
    redis.call("zincrby", key, 0.1, "a")
    redis.call("zadd", key, n, "b")
  elseif digit == 6 then
    redis.call("xadd", key, "*", "n", n)
    redis.pcall("xgroup", "create", key, "g", 0)
    redis.call("xreadgroup", "group", "g", "c", "streams", key, ">")
  elseif digit == 7 then
    redis.call("pfadd", key, n, first)
  elseif digit == 8 then
    redis.call("geoadd", key, n % 180, n % 80, "place")
  else
    redis.call("append", key, n)
  end
end
