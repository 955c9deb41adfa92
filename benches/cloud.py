"""Compares the writes of three nodes with those of Redis, on disks as slow as a cloud's.

Usage, as root: PYTHONPATH=tests/system python3 benches/cloud.py [--fs xfs] [--round-trip 0.5] ...

Each server has a block device with a real file system. Each write to it takes `--write` ms, and writes
overlap. Redis has two replicas and `appendfsync always`, and doesn't wait for its replicas. Clients run on
the host of the leader. The systems alternate in each round, and the table has the medians.

Needs nbdkit, nbdfuse (Debian: libnbd-bin), ip, Redis's programs, npm, and a built `sage` in
target/release or in `SAGE_BIN`.
"""

import argparse
import csv
import json
import os
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
from collections import defaultdict
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from support import namespaces
from support.network import Host, Network
from support.nodes import Cluster, Loopback, Node
from support.processes import ROOT, Processes, run, until

MKFS_OPTIONS = {"ext4": ["-E", "lazy_itable_init=0,lazy_journal_init=0,nodiscard"], "xfs": ["-K"]}
# The clients, and the commands in each pipeline.
LOADS = [(1, 1), (2, 1), (8, 1), (32, 1), (128, 1), (8, 16)]
# The pipelines of each client in the run that estimates the rate.
WARM_UP_PIPELINES = 50

Machine = tuple[Host | type[Loopback], Path]


@contextmanager
def slow_disk(processes: Processes, name: str, options: argparse.Namespace) -> Iterator[Path]:
    """Mounts a new file system, which is in memory."""
    image = processes.directory / f"{name}-image"
    mounted = processes.directory / name
    image.mkdir()
    mounted.mkdir()

    with ExitStack() as cleanup:
        server = ["nbdkit", "--single", "--filter=delay", "memory", "4G"]
        delay = f"delay-write={options.write}ms"
        processes.spawn(name, "nbdfuse", image, "--command", *server, delay)
        until("the disk exists", (image / "nbd").exists)
        cleanup.callback(run, "umount", "--lazy", image)

        device = run("losetup", "--find", "--show", "--direct-io=on", image / "nbd").strip()
        cleanup.callback(run, "losetup", "--detach", device)
        # A cloud disk has no volatile cache, so a sync sends it no flush.
        Path("/sys/block", Path(device).name, "queue/write_cache").write_text("write through")

        run(f"mkfs.{options.fs}", "-q", *MKFS_OPTIONS[options.fs], device)
        run("mount", device, mounted)
        cleanup.callback(run, "umount", mounted)
        yield mounted


def start_sage(cluster: Cluster, machines: list[Machine]) -> Node:
    """Returns the leader."""
    nodes = [cluster.new_node(host) for host, _ in machines]
    for node, (_, disk) in zip(nodes, machines, strict=True):
        node.data = disk / "sage"
        node.join(nodes, "--insecure")
    cluster.until_ready()
    return cluster.leader(0)


def start_redis(cluster: Cluster, machines: list[Machine]) -> Node:
    """Returns the master."""
    master, *replicas = nodes = [cluster.new_node(host) for host, _ in machines]
    for node, (_, disk) in zip(nodes, machines, strict=True):
        node.name = f"redis-{node.port}"
        node.program = "redis-server"
        flags = f"--port {node.port} --bind {node.host.ip} --protected-mode no --appendonly yes"
        flags += " --appendfsync always --repl-diskless-sync-delay 0"
        if node in replicas:
            flags += f" --replicaof {master.host.ip} {master.port}"
        node.start(*flags.split(), "--dir", disk, "--save", "")

    until("the replicas follow", lambda: master.redis("info", "replication").count("state=online") == 2)
    return master


def sets_per_second(node: Node, clients: int, pipeline: int, commands: int) -> float:
    flags = f"-h {node.host.ip} -p {node.port} -t set -d 100 -r 100000 --csv"
    with node.host.inside():
        table = run("redis-benchmark", *flags.split(), "-c", clients, "-P", pipeline, "-n", commands)
    [row] = csv.DictReader(table.splitlines())
    return float(row["rps"])


def measure(node: Node, options: argparse.Namespace) -> Iterator[tuple[str, float]]:
    """The name and the rate of each workload."""
    for clients, pipeline in LOADS:
        estimate = sets_per_second(node, clients, pipeline, clients * pipeline * WARM_UP_PIPELINES)
        rate = sets_per_second(node, clients, pipeline, round(estimate * options.seconds))
        yield f"`SET`, {clients} × {pipeline}", rate

    script = options.packages / "bullmq.mjs"
    with node.host.inside():
        output = run("node", script, round(options.seconds * 1000), f"{node.host.ip}:{node.port}")
    (added, processed), errors = json.loads(output)
    assert errors == 0, f"BullMQ has got {errors} errors"
    yield "BullMQ, jobs added", added
    yield "BullMQ, jobs processed", processed


def compare(directory: Path, options: argparse.Namespace) -> None:
    run("ip", "link", "set", "lo", "up")
    names = ["m1", "m2", "m3"]
    hosts = [Loopback] * len(names)
    if options.round_trip > 0:
        network = Network(names, directory)
        network.set_distance(options.round_trip)
        hosts = list(network.hosts.values())

    rates: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    with ExitStack() as cleanup:
        # The servers end before their disks are unmounted.
        devices = cleanup.enter_context(Processes(directory))
        disks = [cleanup.enter_context(slow_disk(devices, name, options)) for name in names]
        servers = cleanup.enter_context(Processes(directory))

        machines = list(zip(hosts, disks, strict=True))
        redis = start_redis(Cluster(servers), machines)
        sage = start_sage(Cluster(servers), machines)
        for system, node in [("Redis", redis), ("SageDB", sage)] * options.rounds:
            for workload, rate in measure(node, options):
                rates[workload][system].append(rate)

    print("| per second; clients × pipeline | Redis | SageDB | times Redis |\n|---|--:|--:|--:|")
    for workload, by_system in rates.items():
        theirs, ours = map(statistics.median, by_system.values())
        print(f"| {workload} | {theirs:,.0f} | {ours:,.0f} | {ours / theirs:.2f} |")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--fs", choices=MKFS_OPTIONS, default="ext4")
    parser.add_argument("--write", type=int, default=1, metavar="MS", help="the time of a write")
    parser.add_argument("--round-trip", type=float, default=0, metavar="MS", help="between the servers")
    parser.add_argument("--seconds", type=float, default=2, help="of each run")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--packages", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if os.geteuid() != 0:
        parser.error("only root can create block devices")

    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with tempfile.TemporaryDirectory() as directory:
        if namespaces.is_isolated():
            compare(Path(directory), options)
            return

        # No registry is reachable from the namespaces, so install BullMQ first.
        shutil.copytree(ROOT / "tests/system/recipes/bullmq", directory, dirs_exist_ok=True)
        shutil.copy(ROOT / "benches/compare/src/bullmq.mjs", directory)
        run("npm", "ci", "--ignore-scripts", "--no-audit", cwd=directory)
        command = ["unshare", "--mount", "--net", sys.executable, *sys.argv, "--packages", directory]
        sys.exit(subprocess.call(command, env=namespaces.environment()))


if __name__ == "__main__":
    main()
