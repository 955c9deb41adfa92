"""Measures how long searches wait during an import, and through a rolling restart of three nodes.

Usage: PYTHONPATH=tests/system python3 benches/search_uptime.py target/release/sage [--help]

Eight clients pipeline hashes of 150 words. Meanwhile, one client searches, and another runs a script on an
unrelated key. Then the index grows further, and each node restarts once the previous one is ready.
Exits with 1 after an error, or a wait of over 1 s during the import or of over 3 s during the restarts.
"""

import argparse
import collections
import contextlib
import http.client
import itertools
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

from support.resp import Connection

PIPELINE_COMMANDS = 500
IMPORT_SECONDS_MAX, RESTART_SECONDS_MAX = 1, 3
# The frequencies of the words follow Zipf's law.
WORDS = [f"w{rank}" for rank in range(1, 30_001)]
CUMULATIVE_WEIGHTS = list(itertools.accumulate(1 / rank for rank in range(1, len(WORDS) + 1)))
SEARCH = ("FT.SEARCH", "docs", "w1000", "NOCONTENT")
SCRIPT = ("EVAL", "return redis.call('INCR', KEYS[1])", 1, "counter")


def connect(port):
    return Connection(socket.create_connection(("127.0.0.1", port), timeout=300))


class Node:
    def __init__(self, args, directory, port, ports):
        join = ",".join(f"127.0.0.1:{port}" for port in ports)
        flags = ["--advertise", f"127.0.0.1:{port}", "--join", join, "--shards", str(args.shards)]
        self.command = [args.sage, "node", *flags, "--data", directory / str(port)]
        self.port = port
        self.start()

    def start(self):
        self.process = subprocess.Popen(self.command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)

    def stop(self, how):
        self.process.send_signal(how)
        self.process.wait()

    def until_ready(self):
        deadline = time.monotonic() + 600
        while self.process.poll() is None and time.monotonic() < deadline:
            with contextlib.suppress(OSError, http.client.HTTPException):
                connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=10)
                connection.request("GET", "/ready")
                if connection.getresponse().status == 200:
                    return
            time.sleep(0.1)
        raise TimeoutError("the node is not ready")


@contextlib.contextmanager
def cluster(args):
    """Yields three nodes that are ready."""
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="sage-uptime-")))
        with contextlib.ExitStack() as listeners:
            servers = [listeners.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(3)]
            ports = [server.getsockname()[1] for server in servers]

        nodes = []
        for port in ports:
            nodes.append(Node(args, directory, port, ports))
            stack.callback(nodes[-1].stop, signal.SIGKILL)
        for node in nodes:
            node.until_ready()
        yield nodes


def documents(numbers):
    texts = (" ".join(random.choices(WORDS, cum_weights=CUMULATIVE_WEIGHTS, k=150)) for _ in numbers)
    return [("HSET", f"doc:{number}", "text", text) for number, text in zip(numbers, texts, strict=True)]


def write(nodes, commands, clients):
    def write_share(at):
        client, share = connect(nodes[at % len(nodes)].port), commands[at::clients]
        for first in range(0, len(share), PIPELINE_COMMANDS):
            client.pipeline(*share[first : first + PIPELINE_COMMANDS])

    with ThreadPoolExecutor(clients) as pool:
        list(pool.map(write_share, range(clients)))


def restart(node):
    node.stop(signal.SIGTERM)
    node.start()
    node.until_ready()


def probe(port, command, done):
    """Repeats a command. Returns the sorted times, and the errors."""
    times, errors = [], collections.Counter()
    while not times or not done.wait(0.05):
        began = time.monotonic()
        try:
            connect(port).call(*command)
        except OSError as error:
            errors[str(error)] += 1
        times.append(time.monotonic() - began)
    return sorted(times), errors


def measure(name, work, port, seconds_max):
    """Probes a node during some work. Prints the result, and returns whether it has passed."""
    done, began = threading.Event(), time.monotonic()
    with ThreadPoolExecutor() as pool:
        probes = {command[0]: pool.submit(probe, port, command, done) for command in (SEARCH, SCRIPT)}
        try:
            work()
        finally:
            done.set()
        print(f"{name}: {time.monotonic() - began:.1f} s", flush=True)

    passed = True
    for command, future in probes.items():
        times, errors = future.result()
        figures = f"median {times[len(times) // 2]:.3f} s, slowest {times[-1]:.3f} s"
        print(f"  {len(times)} times {command}: {figures}; errors: {dict(errors) or 0}", flush=True)
        passed &= not errors and times[-1] <= seconds_max
    return passed


def run(args):
    with cluster(args) as nodes:
        connect(nodes[0].port).call("FT.CREATE", "docs", "PREFIX", 1, "doc:", "SCHEMA", "text", "TEXT")
        commands = documents(range(args.imported))
        passed = measure(
            "import", lambda: write(nodes, commands, args.clients), nodes[0].port, IMPORT_SECONDS_MAX
        )

        write(nodes, documents(range(args.imported, args.restarted)), args.clients)
        for at, node in enumerate(nodes):
            # As behind a load balancer, the clients use a node that is ready.
            other = nodes[at - 1].port
            passed &= measure(
                f"restart {at + 1}", lambda node=node: restart(node), other, RESTART_SECONDS_MAX
            )
        return passed


parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
parser.add_argument("sage", help="the path of the program")
parser.add_argument("--imported", type=int, default=40_000, help="the documents of the measured import")
parser.add_argument("--restarted", type=int, default=200_000, help="the documents during the restarts")
parser.add_argument("--clients", type=int, default=8)
parser.add_argument("--shards", type=int, default=1)
signal.signal(signal.SIGTERM, signal.default_int_handler)  # Ends the nodes, too.
sys.exit(0 if run(parser.parse_args()) else 1)
