"""Prints a table of docs/performance.md: the latencies of GET and SET in three zones and in three regions.

Usage: PYTHONPATH=tests/system python3 benches/regions.py [REQUESTS], by default 200 for each median.

Needs unshare, ip, /dev/net/tun, and a built `sage` in target/release or in `SAGE_BIN`.
"""

import os
import signal
import statistics
import sys
import tempfile
import time
from pathlib import Path

from support import namespaces
from support.processes import Processes
from support.regions import Regions

REQUESTS = int(sys.argv[1]) if len(sys.argv) > 1 else 200
LINKS = [("m1", "m2"), ("m1", "m3"), ("m2", "m3")]
ROUND_TRIPS_MS = {"three zones": (1, 1, 1), "three regions": (70, 80, 140)}


def print_table(cluster):
    leader, *followers = cluster.start_apart(ms=0)
    print("| round trips m1–m2, m1–m3, m2–m3 | client at | `GET` | `SET` |\n|---|---|--:|--:|")

    for layout, round_trips in ROUND_TRIPS_MS.items():
        leader.sage("member", "lead", leader.url)
        for ms, link in zip(round_trips, LINKS, strict=True):
            cluster.network.set_distance(ms, *link)
        assert cluster.settle()[0] is leader

        print(f"| {layout}: {', '.join(map(str, round_trips))} ms | m1, the leader | {latencies(leader)} |")
        for node in followers:
            print(f"|  | {node.host.name} | {latencies(node)} |")


def latencies(node):
    with node.connect() as connection:
        write = median_ms(connection, "SET", "key", 100 * "x")
        read = median_ms(connection, "GET", "key")
    return f"{read:.1f} ms | {write:.1f} ms"


def median_ms(connection, *command):
    seconds = []
    for _ in range(REQUESTS):
        began = time.monotonic()
        connection.call(*command)
        seconds.append(time.monotonic() - began)
    return 1000 * statistics.median(seconds)


if __name__ == "__main__":
    if not namespaces.is_isolated():
        os.execvpe("unshare", [*namespaces.UNSHARE, sys.executable, *sys.argv], namespaces.environment())

    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with tempfile.TemporaryDirectory() as directory, Processes(Path(directory)) as processes:
        print_table(Regions(processes))
