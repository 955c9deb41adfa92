"""`sage migrate` copies a busy Redis with keys of all types, and an RDB file takes the data back."""

import random
import re
import time

import pytest

from support.nodes import SAGE, Endpoint, Loopback
from support.processes import until
from support.programs import SOURCES, start_redis
from support.workers import Workers

pytestmark = pytest.mark.long(part="migration")

WRITE = (SOURCES / "lua/all_types.lua").read_text()
REDIS_FLAGS = ["--repl-backlog-size", "256mb", "--repl-diskless-sync-delay", 0]
COPY_SECONDS_MAX = 900


@pytest.mark.parametrize("shards", [1, 3])
def test_a_migration_survives_kills_of_itself_and_of_the_leader(cluster, processes, options, shards):
    nodes = cluster.start("--shards", shards)
    processes.env["SAGE_URL"] = ",".join(node.url for node in nodes)

    source = Endpoint(cluster, Loopback, start_redis(processes, *REDIS_FLAGS))
    with source.connect(COPY_SECONDS_MAX) as connection:
        connection.call("EVAL", WRITE, 0, 0, options.keys, options.keys, 100_000)

    def write(connection):
        ttl_seconds = random.randint(1, 20)
        connection.call("EVAL", WRITE, 0, random.randrange(2**30), 200, options.keys, ttl_seconds)
        time.sleep(0.05)

    with Workers([source], write) as writer:
        began = time.monotonic()
        migration = processes.spawn("migrate", SAGE, "migrate", source.redis_url)
        until_prints(migration, "keeping up|catching up")
        print(f"copied {options.keys / (time.monotonic() - began):.0f} keys per second")

        # Each pause lets writes pile up.
        migration.kill()
        time.sleep(2)
        migration = processes.spawn("migrate-again", SAGE, "migrate", source.redis_url)
        until_prints(migration, "keeping up")

        leader = nodes[0]
        cluster.sage("member", "lead", leader.url)
        leader.kill()
        time.sleep(5)
        leader.start()
        leader.until_ready()

    assert not writer.errors
    until_prints(migration, "safe to switch")
    migration.stop()
    cluster.sage("migrate", source.redis_url, "--compare")

    cluster.sage("backup", "out.rdb")
    port = start_redis(processes, *REDIS_FLAGS, "--dbfilename", "out.rdb")
    cluster.sage("migrate", f"redis://127.0.0.1:{port}", "--compare")


def until_prints(migration, pattern):
    def has_printed():
        assert migration.poll() is None, migration.tail()
        return re.search(pattern, migration.output())

    until(f"the migration prints {pattern}", has_printed, COPY_SECONDS_MAX)
