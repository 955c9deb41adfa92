"""Sentinel clients resend commands without telling the application."""

import random

import pytest

from support.programs import Program, go, java

pytestmark = pytest.mark.long(part="reconnects")


@pytest.fixture(autouse=True)
def sentinel_ports(cluster):
    cluster.enable_sentinel_ports()


def hand_over(cluster):
    primary = cluster.primary()
    successor = random.choice([node for node in cluster.nodes if node is not primary])
    successor.sage("member", "lead", successor.url)


def restart_primary(cluster):
    primary = cluster.primary()
    primary.stop()
    primary.start()
    cluster.until_ready()


def test_go_redis_loses_no_write_if_the_primary_freezes(cluster, rounds):
    cluster.start()
    with Program(go("failover") + cluster.sentinels()) as client:
        client.report()
        for _ in rounds:
            # go-redis never leaves a frozen Sentinel, and would only wait.
            if "pubsub_channels:0" not in cluster.primary().sentinel.redis("info", "stats"):
                hand_over(cluster)
                client.report()

            primary = cluster.primary()
            primary.freeze()
            client.report()

            # The node's old writes would arrive once it knows the new leader.
            primary.thaw()
            cluster.primary()
            cluster.until_ready()
            assert client.report()["lost"] == 0


@pytest.mark.parametrize("shards", [1, 3])
@pytest.mark.parametrize("change", [hand_over, restart_primary])
def test_go_redis_doubles_no_write_in_a_planned_change(cluster, rounds, change, shards):
    cluster.start("--shards", shards)
    with Program(go("failover") + cluster.sentinels()) as client:
        client.report()
        for _ in rounds:
            primary = cluster.primary()
            change(cluster)

            # This write waits until the old primary has released those that it has held.
            primary.redis("incr", "changes")
            report = client.report()
            assert (report["doubled"], report["lost"], report["errors"]) == (0, 0, 0)


def test_redisson_leaves_no_lock_held_after_a_graceful_stop(cluster, rounds):
    cluster.start()
    with Program(java("RedissonLocks") + cluster.sentinels()) as client:
        client.report()
        for _ in rounds:
            restart_primary(cluster)
            assert client.report()["held"] == 0
