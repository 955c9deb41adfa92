"""Fills a cluster to 85 % of its memory limit, and overwrites all data three times during snapshots.

Usage: python3 benches/overwrites.py target/release/sage [--nodes 1 3] [--value-bytes 130000 100]

The passes go in ascending, descending and random order. Descending is the worst for a snapshot, which
releases the keys in ascending order. Prints the errors, the slowest write, and the peak of each node's
resident memory. Exits with 1 after an error, a write that took over 2 s, or a node beyond its margin.
Needs Linux.
"""

import argparse
import collections
import contextlib
import random
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

MIB = 1024 * 1024
CLIENTS = 16
# A client sends this many bytes or commands at once, whichever is less, but at least one command.
PIPELINE_BYTES, PIPELINE_COMMANDS = 64 * 1024, 100
WRITE_SECONDS_MAX = 2
# Values are slices of this, so that snapshots can't compress them.
NOISE = random.randbytes(16 * MIB)


class Client:
    def __init__(self, port):
        self.socket = socket.create_connection(("127.0.0.1", port), timeout=120)
        self.replies = self.socket.makefile("rb")
        self.errors = collections.Counter()
        self.slowest = 0

    def call(self, request, count=1):
        """Sends commands whose replies have one line each."""
        began = time.monotonic()
        self.socket.sendall(request)
        for _ in range(count):
            reply = self.replies.readline()
            if not reply:
                raise ConnectionError("the node has closed the connection")
            if reply.startswith(b"-"):
                self.errors[reply.decode().strip()] += 1
        self.slowest = max(self.slowest, time.monotonic() - began)

    def write(self, keys, value_bytes):
        depth = max(1, min(PIPELINE_COMMANDS, PIPELINE_BYTES // value_bytes))
        template = b"*3\r\n$3\r\nSET\r\n$13\r\nkey:%%09d\r\n$%d\r\n%%b\r\n" % value_bytes
        for first in range(0, len(keys), depth):
            batch = keys[first : first + depth]
            start = random.randrange(len(NOISE) - depth * value_bytes)
            offsets = range(start, len(NOISE), value_bytes)
            commands = [
                template % (key, NOISE[at : at + value_bytes])
                for key, at in zip(batch, offsets, strict=False)
            ]
            self.call(b"".join(commands), len(batch))

    def used_memory(self):
        self.socket.sendall(b"INFO memory\r\n")
        text = self.replies.read(int(self.replies.readline()[1:]) + 2).decode()
        return int(text.split("used_memory:")[1].split()[0])


@contextlib.contextmanager
def cluster(sage, count, limit_mib):
    """Yields the ports, the processes and the directory of nodes that accept writes."""
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="sage-overwrites-")))
        with contextlib.ExitStack() as listeners:
            ports = [
                listeners.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1]
                for _ in range(count)
            ]

        join = ",".join(f"127.0.0.1:{port}" for port in ports)
        nodes = []
        for port in ports:
            flags = ["--advertise", f"127.0.0.1:{port}", "--join", join, "--max-memory", f"{limit_mib}MiB"]
            log = stack.enter_context(open(directory / f"{port}.log", "w"))
            node = subprocess.Popen(
                [sage, "node", *flags, "--data", directory / str(port)], stdout=log, stderr=log
            )
            stack.callback(node.wait)
            stack.callback(node.kill)
            nodes.append(node)

        for port in ports:
            until(lambda: accepts_writes(port))
        yield ports, nodes, directory


def accepts_writes(port):
    with contextlib.suppress(OSError):
        client = Client(port)
        client.call(b"SET probe 1\r\n")
        return not client.errors
    return False


def until(condition):
    deadline = time.monotonic() + 120
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError("the cluster is stuck")
        time.sleep(0.1)


def write(clients, keys, value_bytes):
    with ThreadPoolExecutor(CLIENTS) as pool:
        list(pool.map(lambda at: clients[at].write(keys[at::CLIENTS], value_bytes), range(CLIENTS)))


def fill(clients, directory, target_bytes, value_bytes):
    """Adds keys until a node uses about this much memory between snapshots. Returns both figures."""
    count = 0
    while True:
        until(lambda: not any(directory.glob("*/*/snapshot/*.tmp")))
        used = max(client.used_memory() for client in clients)
        if used > 0.995 * target_bytes:
            return count, used
        more = max(1, (target_bytes - used) * 2 // 3 // (value_bytes + 100))
        write(clients, range(count, count + more), value_bytes)
        count += more


def delete_until(client, done):
    while not done.wait(0.02):
        client.call(b"DEL absent\r\n")
        client.call(b"EXPIRE probe 3600\r\n")


def peak_mib(node):
    return int(Path(f"/proc/{node.pid}/status").read_text().split("VmHWM:")[1].split()[0]) // 1024


def measure(args, count, value_bytes):
    """Prints one run, and returns whether it has passed."""
    allowed_mib = args.limit_mib + max(args.limit_mib // 4, 128)
    with cluster(args.sage, count, args.limit_mib) as (ports, nodes, directory):
        clients = [Client(ports[at % count]) for at in range(CLIENTS)]
        keys, used = fill(clients, directory, args.limit_mib * MIB * args.percent // 100, value_bytes)
        print(f"nodes: {count}; {keys} values of {value_bytes} B; {used // MIB} MiB in use", flush=True)

        deleter, done = Client(ports[0]), threading.Event()
        deleting = threading.Thread(target=delete_until, args=(deleter, done), daemon=True)
        deleting.start()
        orders = {
            "ascending": range(keys),
            "descending": range(keys)[::-1],
            "random": random.sample(range(keys), keys),
        }
        slowest = 0
        for name, order in orders.items():
            for client in clients:
                client.slowest = 0
            began = time.monotonic()
            write(clients, order, value_bytes)
            seconds = max(client.slowest for client in clients)
            slowest = max(slowest, seconds)
            rate = keys / (time.monotonic() - began)
            print(f"  {name}: {rate:.0f} writes/s, the slowest took {seconds:.2f} s", flush=True)
        done.set()
        deleting.join()

        errors = sum((client.errors for client in [*clients, deleter]), collections.Counter())
        peaks = [peak_mib(node) for node in nodes]
        print(f"  the slowest DEL or EXPIRE took {deleter.slowest:.2f} s")
        print(
            f"  peak resident memory: {peaks} MiB of {allowed_mib} MiB; errors: {dict(errors) or 0}",
            flush=True,
        )
        return not errors and max(peaks) <= allowed_mib and slowest <= WRITE_SECONDS_MAX


parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
parser.add_argument("sage", help="the path of the program")
parser.add_argument("--nodes", type=int, nargs="+", default=[1, 3])
parser.add_argument("--value-bytes", type=int, nargs="+", default=[130_000, 100])
parser.add_argument("--limit-mib", type=int, default=512)
parser.add_argument("--percent", type=int, default=85, help="the share of the limit that is filled")
arguments = parser.parse_args()
signal.signal(signal.SIGTERM, signal.default_int_handler)  # Ends the nodes, too.
passed = [measure(arguments, count, size) for size in arguments.value_bytes for count in arguments.nodes]
sys.exit(0 if all(passed) else 1)
