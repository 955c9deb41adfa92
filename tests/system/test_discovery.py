"""Redis Cluster and Sentinel clients find the new leader while the old one is down."""

import itertools
import re
import time

import pytest

from support.processes import until
from support.programs import javascript, python, ruby, sidekiq

pytestmark = pytest.mark.long(part="reconnects")

GAP_SECONDS_MAX = 18
# Longer than any gap may be, so clients must really move.
DOWN_SECONDS = 20
# The time for clients to move to a leader, or to notice a node's return.
SETTLE_SECONDS = 3


@pytest.mark.parametrize("shards", [1, 3])
def test_no_client_stops_while_one_leader_after_another_is_killed(cluster, subtests, shards):
    cluster.enable_cluster_ports()
    cluster.enable_sentinel_ports()
    cluster.start("--shards", shards)
    clients = start_clients(cluster)
    for name, client in clients.items():
        until(f"{name} has written all its keys", lambda: len(successes(client)) > 100)

    for node in cluster.nodes:
        node.sage("member", "lead", node.url)
        time.sleep(SETTLE_SECONDS)
        node.kill()
        time.sleep(DOWN_SECONDS)

        node.start()
        node.until_ready()
        time.sleep(SETTLE_SECONDS)

    for name, client in clients.items():
        times = [*successes(client), time.time()]
        gap = max(later - earlier for earlier, later in itertools.pairwise(times))
        print(f"{name}: longest gap {gap:.1f} s")
        with subtests.test(name):
            assert gap < GAP_SECONDS_MAX, client.tail()


def start_clients(cluster):
    processes = cluster.processes
    clients = {}
    for name, language, addresses in [
        ("redis-py-cluster", python, cluster.cluster_seeds()),
        ("redis-py-sentinel", python, cluster.sentinels()),
        ("valkey-glide-cluster", python, cluster.cluster_seeds()),
        ("ioredis-cluster", javascript, cluster.cluster_seeds()),
        ("ioredis-sentinel", javascript, cluster.sentinels()),
        ("node-redis-cluster", javascript, cluster.cluster_seeds()),
    ]:
        clients[name] = processes.spawn(name, *language("increments"), name, *addresses)

    processes.env["SENTINELS"] = " ".join(cluster.sentinels())
    processes.spawn("sidekiq-producer", *ruby("sentinel"))
    clients["sidekiq-sentinel"] = processes.spawn("sidekiq-sentinel", *sidekiq("sentinel"))
    return clients


def successes(client):
    """Each client prints the time of each successful write."""
    return [float(line) for line in re.findall(r"(?m)^[0-9.]+\n", client.output())]
