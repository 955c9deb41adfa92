"""A cluster grows to 99 processes, which need 8 GiB of memory."""

import os
import statistics
import time
from pathlib import Path

import pytest

from support.processes import until

pytestmark = pytest.mark.long(part="operations")

# So that 99 processes can share two cores.
FLAGS = ["--heartbeat", "500ms", "--election-timeout-min", "5s", "--election-timeout-max", "10s"]
IDLE_SECONDS = 10
KEYS = [f"key{number}" for number in range(300)]


def test_each_group_with_a_majority_serves(cluster, options):
    cluster.enable_cluster_ports()
    home = cluster.start(*FLAGS)
    increment(home[0], KEYS, to=1)

    groups = [home]
    for size in sorted({1, min(12, options.groups), options.groups}):
        began = time.monotonic()
        while len(groups) < size:
            groups.append(cluster.launch(*FLAGS, "--into", home[0].url))
        home[0].until_ring_has(size, seconds=1200)
        print(f"{3 * size} nodes after {time.monotonic() - began:.0f} s: {idle_usage(cluster.nodes)}")

    _, bystander, survivor = groups[-1]
    increment(survivor, KEYS, to=2)

    for group in groups:
        group[0].kill()
    increment(survivor, KEYS, to=3)
    print(survivor.sage("status"))

    # The other groups serve without the home group, even through a node that has had no request yet.
    other_keys = [key for key in KEYS if survivor.get(f"/route?key={key}")["shard"] != "shard-1"]
    for node in home:
        node.kill()
    increment(bystander, other_keys, to=4)


def increment(node, keys, to):
    before = str(to - 1) if to > 1 else ""
    for key in keys:
        until(f"{key} is served", lambda: node.redis("get", key) == before)
        assert node.redis("incr", key) == str(to), key


def idle_usage(nodes):
    """Describes what the average node uses once the cluster is idle."""

    def mean(measure):
        return statistics.mean(measure(Path(f"/proc/{node.process.pid}")) for node in nodes)

    time.sleep(IDLE_SECONDS)
    before = mean(cpu_seconds)
    time.sleep(IDLE_SECONDS)
    cpu = (mean(cpu_seconds) - before) / IDLE_SECONDS
    return f"{cpu:.2%} of a core, {mean(resident_mib):.0f} MiB, {mean(sockets):.0f} sockets"


def cpu_seconds(proc):
    user_ticks, system_ticks = (proc / "stat").read_text().rpartition(")")[2].split()[11:13]
    return (int(user_ticks) + int(system_ticks)) / os.sysconf("SC_CLK_TCK")


def resident_mib(proc):
    pages = int((proc / "statm").read_text().split()[1])
    return pages * os.sysconf("SC_PAGE_SIZE") / 2**20


def sockets(proc):
    return sum("socket:" in os.path.realpath(descriptor) for descriptor in (proc / "fd").iterdir())
