"""Child processes that end with their test, free ports, and waiting for conditions."""

import itertools
import os
import random
import signal
import socket
import subprocess
import time
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
TARGET = ROOT / "target"
# The longest wait for anything that must happen, in seconds.
TIMEOUT = 120
PORTS_PER_BLOCK = 10
# Below the ports of outgoing connections, so that a restarted node finds its own free again.
PORT_BLOCKS = itertools.cycle(random.sample(range(20000, 32000, PORTS_PER_BLOCK), 1200))


class CommandError(Exception):
    """A program has exited with an error. The message has its output."""


class Processes:
    """The processes of one test, with their working directory and environment."""

    def __init__(self, directory):
        directory.mkdir(parents=True, exist_ok=True)
        self.directory = directory
        self.env = dict(os.environ)
        self.started = []

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for process in reversed(self.started):
            process.kill()

    def spawn(self, name, *command, **options):
        """Starts a program in the background. It appends its output to `<name>.log`."""
        options = {"cwd": self.directory, "env": self.env} | options
        process = Process(command, self.directory / f"{name}.log", **options)
        self.started.append(process)
        return process

    def run(self, *command, **options):
        return run(*command, **{"cwd": self.directory, "env": self.env} | options)


class Process(subprocess.Popen):
    """A process with a log, in a process group of its own."""

    def __init__(self, command, log, **options):
        self.log = log
        with log.open("a") as file:
            streams = {"stdin": subprocess.DEVNULL, "stdout": file, "stderr": file}
            super().__init__([str(arg) for arg in command], start_new_session=True, **streams | options)

    def output(self):
        return self.log.read_text(errors="replace")

    def tail(self):
        return f"the end of {self.log}:\n{self.output()[-2000:]}"

    def until_success(self):
        assert self.wait(TIMEOUT) == 0, self.tail()

    def stop(self):
        self.terminate()
        self.until_success()

    def kill(self):
        """Also kills the children, such as Celery's workers."""
        if self.returncode is None:
            os.killpg(self.pid, signal.SIGKILL)
            self.wait()


def run(*command, check=True, timeout=900, **options):
    """Runs a program to its end, and returns its standard output."""
    command = [str(arg) for arg in command]
    ended = subprocess.run(command, capture_output=True, errors="replace", timeout=timeout, **options)
    if check and ended.returncode != 0:
        raise CommandError(
            f"{command[0]}: exit code {ended.returncode}\n{ended.stdout[-2000:]}{ended.stderr}"
        )
    return ended.stdout


def until(what, condition, seconds=TIMEOUT):
    """Returns the first true result of `condition`, which may fail while a node is down."""
    deadline = time.monotonic() + seconds
    pause = 0.05
    while time.monotonic() < deadline:
        try:
            if seen := condition():
                return seen
        except (OSError, CommandError) as error:
            seen = error

        time.sleep(pause)
        pause = min(1.5 * pause, 0.5)
    raise TimeoutError(f"waiting until {what}: {seen}")


def free_ports():
    """The first of `PORTS_PER_BLOCK` free ports."""
    for first in PORT_BLOCKS:
        try:
            for port in range(first, first + PORTS_PER_BLOCK):
                socket.create_server(("127.0.0.1", port)).close()
            return first
        except OSError:
            continue
