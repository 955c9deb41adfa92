import os, sys, time

import glide_sync as glide, redis

name = sys.argv[1]
nodes = [("127.0.0.1", int(port)) for port in os.environ["PORTS"].split(",")]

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
    client = glide.GlideClusterClient.create(glide.GlideClusterClientConfiguration(addresses, request_timeout=2000))

    def push(key, numbers):
        batch = glide.ClusterBatch(is_atomic=False)
        for number in numbers:
            batch.rpush(key, [str(number)])
        # Without a route, each command picks its own connection while the primary is unreachable.
        client.exec(batch, True, glide.ClusterBatchOptions(route=glide.SlotKeyRoute(glide.SlotType.PRIMARY, key)))

    def scan():
        cursor = glide.ClusterScanCursor()
        while not cursor.is_finished():
            cursor, keys = client.scan(cursor, f"{name}:*", 3)
            yield from keys


turn = 0
while not os.path.exists("stop"):
    turn += 1
    key, numbers = f"{name}:{turn % 20}", range(4 * turn, 4 * turn + 4)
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
