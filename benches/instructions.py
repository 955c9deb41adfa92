"""Counts the instructions that one node executes per command, and compares two builds.

Usage: PYTHONPATH=tests/system python3 benches/instructions.py [--baseline OLD_SAGE] [--profiles DIRECTORY]

Counts show changes that are too small for timings. But they leave out the kernel, cache misses and
replication, and they depend on the compiler and the processor. So the baseline is a program, not a number.
The exit code is 1 if a workload needs 10 % more instructions than with the baseline.

Needs valgrind on x86-64 Linux, and a built `sage` in target/release or in `SAGE_BIN`.
"""

import argparse
import ctypes
import errno
import random
import re
import socket
import struct
import sys
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path

from support.nodes import SAGE
from support.processes import Processes, free_ports, run, until

GROWTH_MAX = 0.10
KEYS = 20_000
CLIENTS = 32
# A busy machine makes smaller batches, which only adds instructions. So the lowest count is used.
ROUNDS = 3
VALUE = "v" * 100
JOB = """
local id = redis.call('incr', KEYS[1])
redis.call('hset', 'jobs:' .. id, 'data', ARGV[1])
redis.call('lpush', KEYS[2], id)
redis.call('del', 'jobs:' .. redis.call('rpop', KEYS[2]))
return id"""


@dataclass
class Workload:
    # The arguments are formatted with random numbers: `key`, and the smaller `some` and `few`.
    command: list[str]
    pipeline: int
    packets: int
    clients: int = CLIENTS


WORKLOADS = {
    "GET": Workload(["GET", "k:{key:08}"], pipeline=1, packets=200),
    "GET, pipelined": Workload(["GET", "k:{key:08}"], pipeline=16, packets=30),
    "SET": Workload(["SET", "k:{key:08}", VALUE], pipeline=1, packets=100),
    # Each write has a log entry of its own, so this shows the fixed cost of an entry.
    "SET, one client": Workload(["SET", "k:{key:08}", VALUE], pipeline=1, packets=500, clients=1),
    "SET, pipelined": Workload(["SET", "k:{key:08}", VALUE], pipeline=16, packets=20),
    "HSET, pipelined": Workload(["HSET", "h:{some:08}", "a", VALUE, "b", "{key}"], pipeline=16, packets=20),
    "LPUSH, pipelined": Workload(["LPUSH", "l:{few:08}", VALUE], pipeline=16, packets=20),
    "ZADD, pipelined": Workload(["ZADD", "board", "{some}", "m:{key:08}"], pipeline=16, packets=20),
    # Under valgrind, the batches of several clients' scripts vary too much for a comparison.
    "script, one client": Workload(
        ["EVAL", JOB, "2", "jobs:id", "jobs:wait", VALUE], pipeline=1, packets=300, clients=1
    ),
}


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--baseline", type=Path, help="an earlier build of sage")
    parser.add_argument("--profiles", type=Path, help="keeps a file for callgrind_annotate for each workload")
    options = parser.parse_args()

    counts = count_workloads(SAGE, options.profiles)
    if not options.baseline:
        for name, count in counts.items():
            print(f"{name:20}{count:10,.0f}")
        return

    grown = []
    print(f"{'':20}{'baseline':>10}{'now':>10}")
    for name, before in count_workloads(options.baseline.resolve()).items():
        growth = counts[name] / before - 1
        print(f"{name:20}{before:10,.0f}{counts[name]:10,.0f}{growth:+8.1%}")
        if growth >= GROWTH_MAX:
            grown.append(name)

    if grown:
        sys.exit(f"at least {GROWTH_MAX:.0%} more instructions: {'; '.join(grown)}")


def count_workloads(program, profiles=None):
    random.seed(1)
    with tempfile.TemporaryDirectory() as directory, Processes(Path(directory)) as processes:
        node = CountedNode(processes, program)
        node.load_keys()
        idle_instructions, idle_seconds = node.count(time.sleep, 3)

        counts = {}
        for name, workload in WORKLOADS.items():
            totals = []
            for _ in range(ROUNDS):
                instructions, seconds = node.count(node.execute, workload)
                totals.append(instructions - idle_instructions * seconds / idle_seconds)
            counts[name] = min(totals) / (workload.clients * workload.pipeline * workload.packets)

            if profiles:
                profiles.mkdir(parents=True, exist_ok=True)
                (profiles / name).write_text(node.last_profile)
        return counts


class CountedNode:
    """A node under callgrind, with its clients."""

    def __init__(self, processes, program):
        self.directory = processes.directory
        port = free_ports()
        valgrind = ["valgrind", "--tool=callgrind", "--fair-sched=yes", "--callgrind-out-file=profile"]
        command = [*valgrind, program, "node", "--port", port]
        # The checks of SAGE_VERIFY are not part of production.
        processes.env.pop("SAGE_VERIFY", None)
        self.process = processes.spawn("sage", *command, preexec_fn=refuse_get_auxv)

        until("the node serves", lambda: run("redis-cli", "-p", port, "set", "ready", 1) == "OK\n")
        self.clients = [socket.create_connection(("127.0.0.1", port)).makefile("rwb") for _ in range(CLIENTS)]

    def load_keys(self):
        for first in range(0, KEYS, 500):
            send(self.clients[0], WORKLOADS["SET"].command, range(first, first + 500))
            receive(self.clients[0], 500)

    def execute(self, workload):
        clients = self.clients[: workload.clients]
        for _ in range(workload.packets):
            for client in clients:
                send(client, workload.command, random.choices(range(KEYS), k=workload.pipeline))
            for client in clients:
                receive(client, workload.pipeline)

    def count(self, work, argument):
        """The node's instructions during `work(argument)`, and its seconds."""
        run("callgrind_control", "--zero", self.process.pid)
        begun = time.monotonic()
        work(argument)
        seconds = time.monotonic() - begun
        run("callgrind_control", "--dump", self.process.pid)

        [profile] = self.directory.glob("profile.*")
        self.last_profile = profile.read_text()
        profile.unlink()
        return int(re.search(r"(?m)^totals: (\d+)", self.last_profile)[1]), seconds


def send(client, command, keys):
    for key in keys:
        client.write(f"*{len(command)}\r\n".encode())
        for template in command:
            argument = template.format(key=key, some=key % 2000, few=key % 100)
            client.write(f"${len(argument)}\r\n{argument}\r\n".encode())
    client.flush()


def receive(client, replies):
    for _ in range(replies):
        line = client.readline()
        assert re.match(rb"[+:]|\$\d", line), f"unexpected reply: {line}"
        if line.startswith(b"$"):
            client.readline()


def refuse_get_auxv():
    """Installs a seccomp filter that fails `prctl(PR_GET_AUXV)`.

    Valgrind 3.19 passes that call on, so rustix would get the address of a vDSO that is no longer mapped.
    """
    load_word, jump_if_equal, return_value = 0x20, 0x15, 0x06
    sys_prctl, pr_get_auxv = 157, 0x41555856
    fail_with, allow = 0x50000, 0x7FFF0000
    # Each instruction has a code, how far it jumps if true and if false, and an operand; see seccomp(2).
    instructions = [
        (load_word, 0, 0, 0),  # the number of the system call
        (jump_if_equal, 0, 3, sys_prctl),
        (load_word, 0, 0, 16),  # its first argument
        (jump_if_equal, 0, 1, pr_get_auxv),
        (return_value, 0, 0, fail_with | errno.EINVAL),
        (return_value, 0, 0, allow),
    ]
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *fields) for fields in instructions))
    program = struct.pack("HP", len(instructions), ctypes.addressof(code))

    pr_set_no_new_privs, pr_set_seccomp, mode_filter = 38, 22, 2
    libc = ctypes.CDLL(None)
    libc.prctl(pr_set_no_new_privs, 1, 0, 0, 0)
    libc.prctl(pr_set_seccomp, mode_filter, program, 0, 0)


if __name__ == "__main__":
    main()
