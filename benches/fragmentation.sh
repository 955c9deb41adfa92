#!/usr/bin/env bash
# Fills a group until -OOM, deletes four keys in five, and fills it again with larger values.
# Prints the peak of each node's resident memory, and the memory in use at the end.
#
# benches/fragmentation.sh [SAGE [SMALL_BYTES [LARGE_BYTES [LIMIT_MIB [NODES]]]]]
# Needs Linux, redis-cli, and the ports from 7611 on.
set -eu
sage=${1:-target/release/sage} small=${2:-2000} large=${3:-20000} limit=${4:-512} nodes=${5:-1}
dir=$(mktemp -d)
trap 'kill $(jobs -p); wait; rm -rf "$dir"' EXIT

for port in $(seq 7611 $((7610 + nodes))); do
  "$sage" node --advertise "127.0.0.1:$port" --join "$(seq -s, -f 127.0.0.1:%.0f 7611 $((7610 + nodes)))" \
    --max-memory "${limit}MiB" --data "$dir/$port" 2>>"$dir/log" &
done
until curl -sf http://127.0.0.1:7611/ready; do sleep 0.2; done >/dev/null

# Executes a Lua statement for as many numbers n as values of this size fit, or until -OOM has
# lasted 20 s: a snapshot keeps deleted values for a while.
# Keys are reversed numbers, so that their order is not that of their allocation.
each() {
  local count=$((2 ** 20 / $1)) first refused
  local script="for n = ARGV[1], ARGV[1] + $count - 1 do local key = string.reverse(n) $2 end"
  for first in $(seq 0 $count $((limit * count))); do
    refused=0
    while redis-cli -p 7611 eval "$script" 0 "$first" | grep -q OOM; do
      [ $((refused += 1)) -le 40 ] || return 0
      sleep 0.5
    done
  done
}
each "$small" "redis.call('set', key, string.rep('v', $small))"
each "$small" "if math.random(5) > 1 then redis.call('del', key) end"
each "$large" "redis.call('set', key .. 'x', string.rep('v', $large))"
for pid in $(jobs -p); do
  awk '/^VmHWM/ { peak = $2 } /^RssFile/ { printf "peak %d MiB, with %d MiB of the binary\n", peak / 1024, $2 / 1024 }' "/proc/$pid/status"
done
redis-cli -p 7611 info memory | grep -E 'used_memory(_rss)?_human'
