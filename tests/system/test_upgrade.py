"""Upgrades from the last release, whose program is LAST_SAGE. `.ci/long upgrade` builds it."""

import json
import os
import time
from datetime import UTC, datetime

import pytest

from support.bank import Bank
from support.nodes import SAGE
from support.processes import CommandError, until

LAST = os.environ.get("LAST_SAGE")

pytestmark = [
    pytest.mark.long(part="upgrade"),
    pytest.mark.skipif(not LAST, reason="needs the program of the last release"),
]


def start_release(cluster, *flags):
    nodes = [cluster.new_node() for _ in range(3)]
    for node in nodes:
        node.program = LAST
        node.join(nodes, *flags)
    cluster.until_ready()
    return nodes


def restart(node, program):
    node.stop()
    node.program = program
    node.start()
    node.until_ready()


def upgrade(cluster):
    """Kills all nodes, and starts this version on their data."""
    for node in cluster.nodes:
        node.kill()
    for node in cluster.nodes:
        node.program = SAGE
        node.start()
    cluster.until_ready()


def levels(node):
    return {replica["level"] for group in node.get("/cluster")["groups"] for replica in group["replicas"]}


def until_archived(cluster, archive, moment):
    def is_archived():
        [report] = json.loads(cluster.sage("archive", "verify", archive, "-o", "json"))
        return datetime.fromisoformat(report["periods"][-1]["to"]).timestamp() > moment

    until("the archive has reached the new version", is_archived)


def fill(node, database, count):
    """Writes keys into a database, half of them with a time to live."""
    writes = [["SET", f"key:{number}", number, *(["EX", 3600] * (number % 2))] for number in range(count)]
    with node.connect() as connection:
        assert set(connection.pipeline(["SELECT", database], *writes)) == {"OK"}


def key_count(node, database):
    return int(node.redis("-n", database, "dbsize"))


def flush_move_and_back_up(entry, bank):
    """Sends an operator's commands to the node `entry`. The ring loses its last shard."""
    fill(entry, 1, 10_000)
    shards = len(entry.get("/ring")["groups"])
    entry.request("POST", f"/ring?remove=shard-{shards}")

    # The flush and the backup overlap with the moves.
    assert entry.redis("-n", 1, "flushdb") == "OK"
    assert key_count(entry, 1) == 0
    begun = time.time()
    bank.audit(entry.sage("backup", "-"), complete_until=begun)

    entry.until_ring_has(shards - 1, seconds=180)
    assert key_count(entry, 1) == 0


def catch_up_by_snapshot(follower, leader):
    follower.stop()
    installed = follower.process.output().count("installed a snapshot")
    first_missed = leader.get("/shards/shard-1/status")["last_index"] + 1

    def is_purged():
        fill(leader, 3, 10_000)
        return (leader.get("/shards/shard-1/status")["purged"] or 0) >= first_missed

    until("the leader has purged what the follower lacks", is_purged)

    follower.start()
    follower.until_ready()
    assert follower.process.output().count("installed a snapshot") > installed


def test_a_rolling_upgrade_serves_with_either_version_as_the_leader_and_can_be_rolled_back(cluster):
    archive = cluster.directory / "archive"
    archive.mkdir()
    snapshots = ["--snapshot-log-size", "256KiB", "--keep-log-entries", 0]
    nodes = start_release(cluster, "--shards", 6, "--archive", archive, *snapshots)
    new, old, third = nodes
    [old_level] = levels(old)
    fill(old, 2, 20_000)

    with Bank(nodes) as bank:
        bank.until_more(100)
        restart(new, SAGE)

        for leader, follower in [(new, old), (old, new)]:
            for entry in [new, old]:
                entry.sage("member", "lead", leader.url)
                flush_move_and_back_up(entry, bank)
            catch_up_by_snapshot(follower, leader)

        # Each commit needs the node that has gone back.
        restart(new, LAST)
        third.kill()
        bank.until_more(100)
        third.start()
        cluster.until_ready()

        restart(new, SAGE)
        restart(third, SAGE)
        with pytest.raises(CommandError, match="upgrade it first"):
            new.sage("cluster", "finalize")
        restart(old, SAGE)
        bank.until_more(100)

        assert levels(new) == {old_level}
        new.sage("cluster", "finalize")
        until("all replicas have the new level", lambda: min(levels(new)) > old_level)
        bank.until_more(100)

    ended = time.time()
    bank.audit(new.sage("backup", "-"), complete_until=ended)
    assert key_count(new, 2) == 20_000

    until_archived(cluster, archive, ended)
    bank.audit(cluster.sage("restore", archive, "--to", "-"), complete_until=ended)

    # No replica has seen a state that differs from its own, or a broken invariant.
    for node in nodes:
        assert " ERROR " not in node.process.output()


def test_a_cluster_that_is_killed_during_a_move_and_transactions_loses_nothing(cluster):
    archive = cluster.directory / "archive"
    archive.mkdir()
    nodes = start_release(cluster, "--shards", 3, "--archive", archive)
    first = nodes[0]
    until("there is a restore point", lambda: "s old" in first.sage("status"))

    # These keys make the move last for seconds.
    ballast = [f"ballast:{number}" for number in range(60_000)]
    with first.connect() as connection:
        assert set(connection.pipeline(*(["SET", key, 1] for key in ballast))) == {"OK"}

    with Bank(nodes) as bank:
        bank.until_more(300)
        before = time.time()
        first.request("POST", "/ring?remove=shard-3")
        until("keys are being copied", lambda: any(move["keys"] for move in first.get("/ring")["moves"]))
        [old_level] = levels(first)
        assert not first.get("/ring")["done"]

        upgrade(cluster)
        first.until_ring_has(2, seconds=180)
        first.sage("cluster", "finalize")
        bank.until_more(300)
        after = time.time()
        bank.until_more(100)

    assert min(levels(first)) > old_level
    backup = first.sage("backup", "-")
    bank.audit(backup, complete_until=time.time())
    assert backup.count('"ballast:') == len(ballast)

    until_archived(cluster, archive, after)
    for at in [before, after]:
        date = datetime.fromtimestamp(at, UTC).isoformat()
        restored = cluster.sage("restore", archive, "--at", date, "--to", "-")
        bank.audit(restored, complete_until=at - 1, nothing_after=at + 0.01)
        assert restored.count('"ballast:') == len(ballast)


def test_indexes_and_collections_at_the_limits_of_their_encodings_survive_an_upgrade(cluster):
    first, _, _ = start_release(cluster, "--shards", 2)
    definition = "ON JSON PREFIX 1 doc: SCHEMA $.color AS color TAG"
    assert first.redis("ft.create", "colors", *definition.split()) == "OK"
    assert first.redis("json.set", "doc:1", "$", '{"color":"blue"}') == "OK"
    assert first.redis("json.set", "doc:1", "$.color", '"red"') == "OK"

    # The hash is still small, so it keeps the order of its fields. The sets are large.
    pairs = [text for number in range(500) for text in (f"field{number}", f"{number:0100}")]
    assert first.redis("hset", "hash", *pairs) == "500"
    assert first.redis("sadd", "set", *range(2000)) == "2000"
    assert first.redis("pfadd", "sketch", *range(1000)) == "1"

    assert first.redis("sunionstore", "union", "set", "absent") == "2000"
    assert first.redis("zunionstore", "ranking", 1, "set") == "2000"

    reads = ["hgetall hash", "hscan hash 0", "smembers union", "zrange ranking 0 -1", "pfcount sketch"]
    expected = [first.redis(*command.split()) for command in reads]

    upgrade(cluster)
    assert [first.redis(*command.split()) for command in reads] == expected
    assert first.redis("ft.search", "colors", "@color:{red}", "nocontent").split() == ["1", "doc:1"]
