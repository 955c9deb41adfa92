"""Nodes that are far apart, with real packets and DNS. `ms` is the round-trip time between two hosts.

A gap is the longest time between two acknowledged writes of one client of a surviving node, in seconds.
"""

import contextlib
import itertools
import re
import shlex
import time
from concurrent.futures import ThreadPoolExecutor
from statistics import median

import pytest

from support.nodes import SAGE
from support.processes import ROOT, CommandError, until
from support.regions import HOSTS, Regions
from support.workers import Workers

pytestmark = [pytest.mark.isolated, pytest.mark.long(part="regions")]

GAP_SECONDS_MAX = 8
COMMANDS = [
    "status",
    "member list",
    "ring status",
    "put key value",
    "get key",
    "route key",
    "count",
    "scan",
    "user add bob --all",
    "user set bob off",
    "user token bob",
    "user list",
    "user remove bob",
    "backup saved.jsonl",
    "del --all --yes",
    "restore saved.jsonl",
    "ring colocate jobs:*:",
    "cluster finalize",
    "config set maxmemory-policy allkeys-lru",
    "config get maxmemory-policy",
    "config unset maxmemory-policy",
]


@pytest.fixture
def cluster(processes):
    cluster = Regions(processes)
    yield cluster
    cluster.merge_logs()


@pytest.mark.long(part="failovers")
@pytest.mark.parametrize("ms", [0, 80, 95, 110, 140, 280])
def test_a_silent_leader_is_replaced_within_seconds(cluster, rounds, ms):
    cluster.start_apart(ms)
    gaps = failovers(cluster, rounds, "silent")

    assert median(gaps) <= (3 if ms <= 140 else 5)
    assert max(gaps) <= GAP_SECONDS_MAX


@pytest.mark.parametrize("fault", ["killed", "silent", "stopped"])
def test_writes_resume_in_three_zones(cluster, rounds, fault):
    """Prints the figures of "Failover" in docs/performance.md."""
    cluster.start_apart(ms=1)
    assert max(failovers(cluster, rounds, fault)) <= GAP_SECONDS_MAX


def test_a_graceful_stop_of_the_leader_costs_at_most_a_second(cluster, rounds):
    cluster.start_apart(ms=70)
    assert max(failovers(cluster, rounds, "stopped")) <= 1


def test_a_cluster_forms_at_a_distance(cluster):
    cluster.network.set_distance(ms=280)
    nodes = cluster.launch_on(HOSTS[:3])

    def all_accept_writes():
        return all(node.connect(timeout=10).call("SET", "key", "x") for node in nodes)

    until("each node accepts a write", all_accept_writes, 60)
    cluster.settle()


@pytest.mark.parametrize("fault", ["killed", "silent"])
def test_a_failover_needs_no_dns(cluster, rounds, fault):
    cluster.start_apart(ms=0)
    healthy = failovers(cluster, rounds, fault)
    down = failovers(cluster, rounds, fault, dns_delay=None)
    slow = failovers(cluster, rounds, fault, dns_delay=2)

    assert max(healthy + down + slow) <= GAP_SECONDS_MAX
    assert median(down) <= median(healthy) + 0.5
    assert median(slow) <= median(healthy) + 0.5


def test_a_name_that_is_gone_causes_no_flood_of_dns_queries(cluster):
    cluster.start_apart(ms=0)
    queries = cluster.network.queries
    seconds = 20

    for role in ("follower", "leader"):
        leader, followers = cluster.settle()
        victim = leader if role == "leader" else followers[0]
        victim.host.has_name = False
        victim.kill()

        # This counts the queries of two nodes, for both A and AAAA.
        before = queries[victim.host.name]
        with Writer(followers[1]):
            time.sleep(seconds)
            per_second = (queries[victim.host.name] - before) / seconds
        assert per_second <= 10, f"the name of a {role}"

        victim.host.heal()
        victim.start()


def test_each_administrative_command_works_at_a_distance(cluster):
    def sage(node, line):
        cluster.note(f"sage {line}")
        node.sage(*line.split(), timeout=60)

    nodes = cluster.start_apart(ms=70)
    leader, (near, far) = cluster.settle()
    for line in COMMANDS:
        sage(near, line)
    sage(near, f"status --url {far.url}")

    for node in (far, near, leader):
        sage(near, f"member lead {node.url}")
        assert cluster.settle()[0] is node

    # Add a member, remove the leader, and replace a dead member.
    [added] = cluster.launch_on(["m4"], members=nodes)
    sage(near, f"member add {added.url}")
    leader, (first, second, third) = cluster.settle()

    sage(first, f"member remove {leader.url}")
    leader.destroy()
    cluster.settle()

    third.destroy()
    [successor] = cluster.launch_on(["m5"], members=[first, second])
    sage(first, f"member replace {third.url} {successor.url}")

    # A second shard joins the ring, leaves it, and returns.
    [newcomer] = cluster.launch_on(["m6"], "--into", first.url)
    first.until_ring_has(2)
    sage(first, "ring remove m6-1")
    first.until_ring_has(1)
    sage(first, f"ring add {newcomer.url}/shards/m6-1")
    first.until_ring_has(2)
    sage(successor, "status")


@pytest.mark.parametrize("ms", [0, 70])
def test_a_leader_whose_large_packets_vanish_is_reported_and_replaced(cluster, ms):
    cluster.start_apart(ms)
    leader, survivors = cluster.settle()
    connection = leader.connect()

    def status_fails():
        try:
            survivors[0].sage("status", timeout=60)
        except CommandError:
            return True
        return False

    with ThreadPoolExecutor() as background, writing(survivors) as writers:
        cluster.note(f"the large packets of the leader {leader} vanish")
        leader.host.largest_packet = 1400
        began = time.monotonic()

        # This write may fail. It only has to get stuck on its way to the followers.
        background.submit(connection.call, "SET", "large", 4096 * "x")
        gap = background.submit(longest_gap, writers, timeout=45)

        until("`sage status` fails", status_fails, 15)
        assert time.monotonic() - began <= 15
        assert gap.result() <= 30


def test_the_recipe_for_a_lost_region_loses_only_the_last_seconds(cluster):
    old_nodes = cluster.start_apart(2, "--archive", "backups/sage")
    leader, _ = cluster.settle()
    connection = leader.connect()
    connection.call("ACL", "SETUSER", "bob", "on", ">secret", "~*", "+get")
    connection.call("CONFIG", "SET", "redeliver-keys", "jobs")

    acknowledged = []
    end = time.monotonic() + 10
    while time.monotonic() < end:
        connection.call("SET", f"key{len(acknowledged)}", "x")
        acknowledged.append(time.monotonic())
        time.sleep(0.02)

    for node in old_nodes:
        node.destroy()
    follow_recipe_for_lost_region(cluster)

    connection = cluster.nodes[-1].connect()
    assert connection.call("CONFIG", "GET", "redeliver-keys") == ["redeliver-keys", "jobs"]
    until("the restored user may log in", lambda: connection.call("AUTH", "bob", "secret"), 10)
    found = [connection.call("GET", f"key{number}") == "x" for number in range(len(acknowledged))]
    kept = sum(found)
    assert kept > 0
    assert all(found[:kept]), "the restored writes have a hole"
    assert acknowledged[-1] - acknowledged[kept - 1] <= 5


def follow_recipe_for_lost_region(cluster):
    """Runs the commands of the manual, with a directory in place of the bucket."""
    page = (ROOT / "docs/regions.md").read_text().replace("s3://", "").replace("\\\n", "")
    prepare, start, restore = re.findall(r"```sh\n(.*?)```", page, re.DOTALL)

    def shell(commands):
        script = f'sage() {{ {shlex.quote(str(SAGE))} "$@"; }}\n{commands}'
        with cluster.network.hosts["m4"].inside():
            cluster.processes.spawn("recipe", "bash", "-ec", script).until_success()

    (cluster.directory / "ann.token").write_text(cluster.password)
    for file in cluster.directory.glob("certs/m[456].*"):
        file.unlink()
    shell(prepare)

    for host in HOSTS[3:]:
        node = cluster.node_on(host)
        command = start.replace("certs/m4", f"certs/{host}").replace("/var/lib/sage", node.name)
        node.start(*shlex.split(command)[1:])
    shell(restore)


def failovers(cluster, rounds, fault, dns_delay=0):
    """The gap of each round, in which the leader is `silent`, `killed` or `stopped`."""
    gaps = []
    for _ in rounds:
        leader, survivors = cluster.settle()
        with writing(survivors) as writers:
            cluster.note(f"the leader {leader} is {fault}")
            cluster.network.dns_delay = dns_delay
            match fault:
                case "silent":
                    leader.host.is_silent = True
                case "killed":
                    leader.kill()
                case "stopped":
                    leader.process.terminate()
                    assert leader.process.wait(60) == 0
            gaps.append(longest_gap(writers, timeout=20))

        cluster.note(f"the gap was {gaps[-1]:.2f} s; errors: {[writer.errors for writer in writers]}")
        cluster.network.dns_delay = 0
        leader.host.heal()
        if fault != "silent":
            leader.start()

    print(f"{fault} leader, {dns_delay=}: median {median(gaps):.2f} s of", *(f"{gap:.2f}" for gap in gaps))
    return gaps


class Writer(Workers):
    """Writes a small value, waits for the reply, and pauses for 20 ms."""

    def __init__(self, node):
        self.key = node.name
        self.acknowledged = []
        # When the last acknowledged write was sent.
        self.last_sent = 0
        super().__init__([node], self.write, retry_seconds=0.02)

    def write(self, connection):
        sent = time.monotonic()
        connection.call("SET", self.key, "x")
        self.acknowledged.append(time.monotonic())
        self.last_sent = sent
        time.sleep(0.02)


@contextlib.contextmanager
def writing(nodes):
    """A writer for each node. Gaps from before the `with` block don't count."""
    with contextlib.ExitStack() as stack:
        writers = [stack.enter_context(Writer(node)) for node in nodes]
        until("writes succeed", lambda: all(len(writer.acknowledged) >= 3 for writer in writers), 30)
        for writer in writers:
            del writer.acknowledged[:-1]
        yield writers


def longest_gap(writers, timeout):
    # The first pass waits until writes resume, and the second shows that they go on.
    for _ in range(2):
        soon = time.monotonic() + 1
        until("writes resume", lambda: all(writer.last_sent > soon for writer in writers), timeout)

    pairs = [pair for writer in writers for pair in itertools.pairwise(writer.acknowledged)]
    return max(later - earlier for earlier, later in pairs)
