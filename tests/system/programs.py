"""Builds and runs the client programs in `go/` and `java/`."""

import functools
import json
import select
import subprocess
from pathlib import Path

from nodes import TARGET, TIMEOUT

HERE = Path(__file__).resolve().parent
BUILT = TARGET / "system"


@functools.cache
def go(package):
    """The command that runs a package of `go/`."""
    executable = BUILT / "go" / package
    subprocess.run(["go", "build", "-o", executable, f"./{package}"], cwd=HERE / "go", check=True)
    return [executable]


@functools.cache
def java(main_class):
    """The command that runs a class of `java/`."""
    libraries = BUILT / "java/classpath"
    goals = ["compile", "dependency:build-classpath", f"-Dmdep.outputFile={libraries}"]
    subprocess.run(["mvn", "--batch-mode", "--quiet", *goals], cwd=HERE / "java", check=True)
    return ["java", "-cp", f"{BUILT}/java/classes:{libraries.read_text()}", main_class]


class Program:
    """A client that works for the duration of a `with` block.

    For each line of input, it waits until all its workers have made progress, and then prints its
    counters as a line of JSON.
    """

    def __init__(self, command):
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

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
