"""Measures `FLUSHALL ASYNC` on three nodes: the time until its reply, and the longest wait of another client.

Usage: PYTHONPATH=tests/system python3 benches/flush.py [--baseline SAGE] [--ttl]

Each flush has a new cluster. With `--baseline`, another build does the same, in alternating runs.

Needs a built `sage` in target/release or in `SAGE_BIN`.
"""

import argparse
import random
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from restore import cpu_seconds

from support.nodes import SAGE, Cluster
from support.processes import Processes

KEYS_PER_PIPELINE = 2000
# A node that needs less CPU time in half a second has finished its snapshots and its log.
IDLE_CPU_SECONDS = 0.05
PROBE_PAUSE_SECONDS = 0.02


def start(processes, program):
    cluster = Cluster(processes)
    nodes = [cluster.new_node() for _ in range(3)]
    for node in nodes:
        node.program = program
        node.join(nodes)
    for node in nodes:
        node.until_ready()

    leader = cluster.leader(0)
    return [leader, *(node for node in nodes if node is not leader)]


def fill(leader, options):
    def command(number):
        expiry = ["EX", random.randrange(3600, 86400)] if options.ttl else []
        return ["SET", f"key:{number}", "a value of 20 bytes.", *expiry]

    with leader.connect() as connection:
        for first in range(0, options.keys, KEYS_PER_PIPELINE):
            connection.pipeline(*map(command, range(first, min(first + KEYS_PER_PIPELINE, options.keys))))


def until_idle(nodes):
    used = [cpu_seconds(node) for node in nodes]
    while True:
        time.sleep(0.5)
        before, used = used, [cpu_seconds(node) for node in nodes]
        if all(now - then < IDLE_CPU_SECONDS for now, then in zip(used, before, strict=True)):
            return


def longest_wait(leader, done):
    """Writes and reads a key until `done` is set. Returns the seconds of the slowest call."""
    longest = 0
    with leader.connect() as connection:
        while not done.wait(PROBE_PAUSE_SECONDS):
            for command in [("SET", "probe", 1), ("GET", "probe")]:
                longest = max(longest, seconds_of(connection, *command))
    return longest


def seconds_of(connection, *command):
    began = time.monotonic()
    connection.call(*command)
    return time.monotonic() - began


def flush(processes, program, options):
    nodes = start(processes, program)
    fill(nodes[0], options)
    until_idle(nodes)

    done = threading.Event()
    with ThreadPoolExecutor() as pool, nodes[0].connect() as connection:
        waited = pool.submit(longest_wait, nodes[0], done)
        try:
            took = seconds_of(connection, "FLUSHALL", "ASYNC")
            # The other client must not wait while the memory is freed, either.
            until_idle(nodes)
        finally:
            done.set()

    print(f"{program}: the reply after {took:.3f} s; another client waits {waited.result():.3f} s")
    for node in nodes:
        node.destroy()


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--baseline", type=Path, help="another `sage`")
    parser.add_argument("--keys", type=int, default=10_000_000)
    parser.add_argument("--ttl", action="store_true", help="gives each key a random time to live")
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    programs = [SAGE, options.baseline.resolve()] if options.baseline else [SAGE]

    with tempfile.TemporaryDirectory() as directory, Processes(Path(directory)) as processes:
        for program in programs * options.rounds:
            flush(processes, program, options)


if __name__ == "__main__":
    main()
