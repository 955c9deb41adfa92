"""Increments keys through the client that the first argument names, and prints the time of each success."""

import itertools
import sys
import time

import glide_sync as glide
import redis

name, *seeds = sys.argv[1:]
nodes = [(host, int(port)) for host, port in (seed.split(":") for seed in seeds)]

match name:
    case "redis-py-cluster":
        client = redis.RedisCluster(startup_nodes=[redis.cluster.ClusterNode(*node) for node in nodes])
    case "redis-py-sentinel":
        client = redis.Sentinel(nodes).master_for("mymaster")
    case "valkey-glide-cluster":
        addresses = [glide.NodeAddress(*node) for node in nodes]
        config = glide.GlideClusterClientConfiguration(addresses, request_timeout=2000)
        client = glide.GlideClusterClient.create(config)

for number in itertools.count():
    try:
        client.incr(f"key{number % 100}")
        print(time.time(), flush=True)
    except Exception as error:
        print(repr(error), file=sys.stderr)
    time.sleep(0.02)
