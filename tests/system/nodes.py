"""Clusters of `sage node` processes on this machine."""

import json
import os
import random
import signal
import socket
import subprocess
import time
import urllib.request
from pathlib import Path

TARGET = Path(__file__).resolve().parents[2] / "target"
SAGE = Path(os.environ.get("SAGE_BIN", TARGET / "release/sage")).resolve()
# The longest wait for anything that must happen, in seconds.
TIMEOUT = 120
# Below the ports of outgoing connections, so that a restarted node finds its own free again.
PORTS = random.sample(range(20000, 32000), 12000)


def until(what, condition):
    """Returns the first true result of `condition`, which may fail while a node is down."""
    deadline = time.monotonic() + TIMEOUT
    while time.monotonic() < deadline:
        try:
            if seen := condition():
                return seen
        except (OSError, subprocess.CalledProcessError) as error:
            seen = error
        time.sleep(0.1)
    raise TimeoutError(f"waiting until {what}: {seen}")


def free_port():
    while True:
        port = PORTS.pop()
        try:
            socket.create_server(("127.0.0.1", port)).close()
            return port
        except OSError:
            pass


class Node:
    """A node that keeps its port, its data and its log through restarts."""

    def __init__(self, directory, port, flags):
        self.port = port
        self.address = f"127.0.0.1:{port}"
        self.url = f"http://{self.address}"
        self.log = directory / f"{port}.log"
        self.command = [SAGE, "node", "--advertise", self.url, "--data", directory / str(port), *flags]
        self.start()

    def start(self):
        with self.log.open("a") as log:
            self.process = subprocess.Popen(list(map(str, self.command)), stderr=log)

    def stop(self):
        self.process.terminate()
        assert self.process.wait(TIMEOUT) == 0, f"see {self.log}"

    def kill(self):
        self.process.kill()
        self.process.wait()

    def freeze(self):
        self.process.send_signal(signal.SIGSTOP)

    def thaw(self):
        self.process.send_signal(signal.SIGCONT)

    def get(self, path):
        with urllib.request.urlopen(self.url + path, timeout=TIMEOUT) as response:
            return json.load(response)

    def sage(self, *args):
        return subprocess.check_output([SAGE, *args, "--url", self.url], text=True, timeout=TIMEOUT)

    def redis(self, *args):
        command = ["redis-cli", "-p", str(self.port), *args]
        return subprocess.check_output(command, text=True, timeout=TIMEOUT).strip()


class Cluster:
    """The nodes of one test."""

    def __init__(self, directory):
        self.directory = directory
        self.nodes = []

    def start(self, *flags):
        """Adds three nodes that replicate the same shards, and waits until all are ready."""
        ports = [free_port() for _ in range(3)]
        join = ",".join(f"127.0.0.1:{port}" for port in ports)
        for port in ports:
            self.nodes.append(Node(self.directory, port, ["--join", join, *flags]))
        self.until_ready()

    def until_ready(self):
        until("all nodes are ready", lambda: all(node.get("/ready") for node in self.nodes))

    def sentinels(self):
        return [node.address for node in self.nodes]

    def primary(self):
        """Waits until all nodes name the same primary, and returns it."""

        def agreed():
            named = {node.redis("sentinel", "get-master-addr-by-name", "mymaster") for node in self.nodes}
            return next((node for node in self.nodes if named == {f"127.0.0.1\n{node.port}"}), None)

        return until("all nodes name one primary", agreed)
