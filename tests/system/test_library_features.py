"""Features of Java and Go libraries that depend on details of Redis's behaviour."""

import json

import pytest
import redis

from support.processes import TIMEOUT
from support.programs import go, java, start_redis

pytestmark = pytest.mark.long(part="libraries")


def test_an_idle_lock_of_rueidis_sends_as_few_commands_as_on_redis(cluster, processes):
    """The holder extends its lock at each invalidation, so without `NOLOOP` it never rests."""

    def count_scripts(port):
        processes.run(*go("idlelock"), f"127.0.0.1:{port}", timeout=TIMEOUT)
        return redis.Redis("127.0.0.1", port).info("commandstats")["cmdstat_evalsha"]["calls"]

    expected = count_scripts(start_redis(processes))
    nodes = cluster.start()
    leader = cluster.leader(0)
    follower = next(node for node in nodes if node is not leader)

    # A node invalidates if it can't prove who has written.
    counts = [count_scripts(leader.port), count_scripts(follower.port)]
    print(f"{counts} scripts; on Redis {expected}")
    assert max(counts) <= 3 * expected


def test_batches_of_redisson_can_skip_their_results(cluster, processes):
    def counts(url):
        return processes.run(*java("RedissonBatch"), url, timeout=TIMEOUT).splitlines()

    expected = counts(f"redis://127.0.0.1:{start_redis(processes)}")
    assert counts(cluster.start_dev().redis_url) == expected


def test_asynq_finds_its_statistics(cluster, processes):
    node = cluster.start_dev()
    queue = json.loads(processes.run(*go("queuestats"), node.address, timeout=TIMEOUT))
    assert queue["Pending"] == 1
    assert queue["MemoryUsage"] > 0

    # asynq's command line shows these, through a package that other modules can't import.
    fields = {"redis_version", "uptime_in_days", "connected_clients"}
    fields |= {"used_memory_human", "used_memory_peak_human", "used_memory_peak_perc"}
    assert fields - redis.from_url(node.redis_url).info().keys() == set()


def test_the_indexed_repository_of_spring_session_needs_no_administrator(cluster, processes):
    cluster.enable_tls()
    cluster.enable_users()
    cluster.start("--notify-keyspace-events", "Egx")

    properties = [
        f"--spring.data.redis.url={cluster.add_application_user(cluster.start_haproxy())}",
        "--spring.data.redis.ssl.bundle=sage",
        f"--spring.ssl.bundle.pem.sage.truststore.certificate=file:{cluster.ca_file}",
    ]
    assert processes.run(*java("SpringSessions"), *properties, timeout=TIMEOUT).split() == ["1", "0"]
