"""Measures the CPU time of `sage restore`, beside that of writing the same keys with `SET`.

Usage: PYTHONPATH=tests/system python3 benches/restore.py [--baseline SAGE]

Each restore goes to a new lone node. The time is that of the node plus that of the command. With
`--baseline`, another build restores the same file, in alternating runs.

Needs redis-cli, and a built `sage` in target/release or in `SAGE_BIN`.
"""

import argparse
import base64
import random
import resource
import tempfile
import time
from pathlib import Path

from support.nodes import SAGE, Cluster
from support.processes import Processes

KEYS_PER_PIPELINE = 500


def cpu_seconds(node):
    fields = dict(line.split(":", 1) for line in node.redis("info", "cpu").splitlines() if ":" in line)
    return float(fields["used_cpu_sys"]) + float(fields["used_cpu_user"])


def cpu_seconds_of_commands():
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def start(cluster, program):
    node = cluster.new_node()
    node.program = program
    node.join([node])
    node.until_ready()
    return node


def write_backup(cluster, options):
    node = start(cluster, SAGE)
    with node.connect() as connection:
        for first in range(0, options.keys, KEYS_PER_PIPELINE):
            value = base64.b64encode(random.randbytes(options.value_bytes))[: options.value_bytes]
            numbers = range(first, min(first + KEYS_PER_PIPELINE, options.keys))
            connection.pipeline(*(["SET", f"key:{number}", value.decode()] for number in numbers))
    print(f"SET: {cpu_seconds(node):.1f} CPU seconds in the node")

    node.sage("backup", "backup")
    node.destroy()


def restore(cluster, program):
    node = start(cluster, program)
    began, before = time.monotonic(), cpu_seconds_of_commands()
    cluster.processes.run(program, "restore", "backup", "--url", node.url)
    took, command = time.monotonic() - began, cpu_seconds_of_commands() - before

    server = cpu_seconds(node)
    print(f"{program}: {command + server:.1f} CPU seconds, {server:.1f} of them in the node; {took:.1f} s")
    node.destroy()


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--baseline", type=Path, help="another `sage`")
    parser.add_argument("--keys", type=int, default=1_000_000)
    parser.add_argument("--value-bytes", type=int, default=100)
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    programs = [SAGE, options.baseline.resolve()] if options.baseline else [SAGE]

    with tempfile.TemporaryDirectory() as directory, Processes(Path(directory)) as processes:
        cluster = Cluster(processes)
        write_backup(cluster, options)
        for program in programs * options.rounds:
            restore(cluster, program)


if __name__ == "__main__":
    main()
