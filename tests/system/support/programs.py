"""Builds and runs third-party programs, and the clients in the folders that are named after languages."""

import functools
import json
import os
import select
import shutil
import subprocess
import sys
from pathlib import Path

from support.processes import ROOT, TARGET, TIMEOUT, free_ports, run, until

SOURCES = ROOT / "tests/system"
BUILT = TARGET / "system"
# The programs of the packages in requirements.txt.
PYTHON_BIN = Path(sys.executable).parent
# The optimizing compiler and the concurrent collector would take the CPU from the nodes.
JVM_FLAGS = ["-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC"]


@functools.cache
def go(package):
    """The command that runs a package of `go/`."""
    executable = BUILT / "go" / package
    run(
        "go",
        "build",
        "-o",
        executable,
        f"./{package}",
        cwd=SOURCES / "go",
        env=os.environ | {"CGO_ENABLED": "0"},
    )
    return [executable]


def java(main_class):
    """The command that runs a class of `java/`."""
    return ["java", *JVM_FLAGS, "-cp", build_java(), main_class]


@functools.cache
def build_java():
    """Returns the class path."""
    libraries = BUILT / "java/classpath"
    goals = ["compile", "dependency:build-classpath", f"-Dmdep.outputFile={libraries}"]
    env = {"MAVEN_OPTS": " ".join(JVM_FLAGS)} | os.environ
    run("mvn", "--batch-mode", "--quiet", *goals, cwd=SOURCES / "java", env=env)
    return f"{BUILT}/java/classes:{libraries.read_text()}"


@functools.cache
def javascript(name, folder=SOURCES / "javascript"):
    """The command that runs a module of `folder`, with the packages of that folder."""
    # Node.js looks for packages beside the module, and they don't belong in the source tree.
    copy = shutil.copytree(folder, BUILT / "javascript" / name, dirs_exist_ok=True)
    run("npm", "ci", "--ignore-scripts", "--no-audit", cwd=copy)
    return ["node", copy / f"{name}.mjs"]


def python(name):
    return [sys.executable, SOURCES / f"python/{name}.py"]


def ruby(name):
    return ["ruby", SOURCES / f"ruby/{name}.rb"]


def sidekiq(name):
    """The command that runs the jobs of a file of `ruby/`."""
    return ["sidekiq", "-r", SOURCES / f"ruby/{name}.rb"]


def start_redis(processes, *flags, port=None):
    """Starts a real Redis, and returns its port."""
    port = port or free_ports()
    defaults = ["--bind", "127.0.0.1", "--port", port, "--save", "", "--dbfilename", f"{port}.rdb"]
    processes.spawn(f"redis-{port}", "redis-server", *defaults, *flags)
    until("Redis serves", lambda: run("redis-cli", "-p", port, "ping") == "PONG\n")
    return port


class Program:
    """A client that works for the duration of a `with` block.

    For each line of input, it waits until all its workers have made progress, and then prints its
    counters as a line of JSON.
    """

    def __init__(self, command, env=None):
        self.process = subprocess.Popen(
            command, env=env, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        )

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.process.kill()
        self.process.communicate()

    def report(self):
        print(file=self.process.stdin, flush=True)
        readable, _, _ = select.select([self.process.stdout], [], [], TIMEOUT)
        assert readable, "the program makes no progress"

        line = self.process.stdout.readline()
        assert line, "the program has exited"
        print(line, end="")
        return json.loads(line)
