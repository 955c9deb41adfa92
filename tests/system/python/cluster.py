"""Pushes to lists through redis-py or valkey-glide, as test_cluster_clients.py describes."""

import os
import sys
import time

import glide_sync as glide
import redis

name, *seeds = sys.argv[1:]
nodes = [(host, int(port)) for host, port in (seed.split(":") for seed in seeds)]

if name == "redis-py":
    client = redis.RedisCluster(startup_nodes=[redis.cluster.ClusterNode(*node) for node in nodes])

    def push(key, numbers):
        pipeline = client.pipeline()
        for number in numbers:
            pipeline.rpush(key, number)
        pipeline.execute()

    def scan():
        return client.scan_iter(f"{name}:*", 3)
else:
    addresses = [glide.NodeAddress(*node) for node in nodes]
    client = glide.GlideClusterClient.create(
        glide.GlideClusterClientConfiguration(addresses, request_timeout=2000)
    )

    def push(key, numbers):
        batch = glide.ClusterBatch(is_atomic=False)
        for number in numbers:
            batch.rpush(key, [str(number)])
        # Without a route, each command picks its own connection while the primary is unreachable.
        client.exec(
            batch, True, glide.ClusterBatchOptions(route=glide.SlotKeyRoute(glide.SlotType.PRIMARY, key))
        )

    def scan():
        cursor = glide.ClusterScanCursor()
        while not cursor.is_finished():
            cursor, keys = client.scan(cursor, f"{name}:*", 3)
            yield from keys


batches = 0
while not os.path.exists("stop"):
    batches += 1
    key = f"{name}:{batches % 20}"
    numbers = range(4 * batches, 4 * batches + 4)
    try:
        push(key, numbers)
        print("\n".join(f"{key} {number}" for number in numbers), flush=True)
    except Exception as error:
        print(repr(error), file=sys.stderr)
    time.sleep(0.01)

# valkey-glide repeats a shard if it had no connection to the replica that it chose.
list(scan())
for key in scan():
    print(key.decode(), "scanned")
