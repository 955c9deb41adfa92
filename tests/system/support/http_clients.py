"""Installs the clients in `clients/`, and gives the TypeScript client the interface of the Python one."""

import functools
import json
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from sagedb_client import ClientError
from support.processes import ROOT, Processes, run
from support.programs import BUILT, SOURCES

LANGUAGES = ["python", "typescript"]
PYTHON_CLIENT = ROOT / "clients/python"
PIP = [sys.executable, "-m", "pip"]
NPM_INSTALL = ["npm", "install", "--prefix", ".", "--no-audit", "--prefer-offline"]


@functools.cache
def typescript_checkout() -> Path:
    """A copy of `clients/typescript` after `npm ci`, which also compiles it."""
    copy = BUILT / "typescript-client"
    shutil.rmtree(copy, ignore_errors=True)
    shutil.copytree(ROOT / "clients/typescript", copy, ignore=shutil.ignore_patterns("node_modules", "dist"))
    run("npm", "ci", "--no-audit", "--prefer-offline", cwd=copy)
    return copy


def install_tarball(processes: Processes) -> None:
    processes.run("npm", "pack", typescript_checkout())
    processes.run(*NPM_INSTALL, *processes.directory.glob("*.tgz"))


def install_wheel(processes: Processes) -> None:
    """Installs the client and its dependencies into `packages`."""
    processes.run(*PIP, "wheel", "--no-deps", "--no-build-isolation", PYTHON_CLIENT)
    flags = ["--target", "packages", "--no-compile", "--constraint", SOURCES / "requirements.txt"]
    processes.run(*PIP, "install", *flags, *processes.directory.glob("*.whl"))


@functools.cache
def bridge() -> Path:
    """A program in a project that has installed the TypeScript client from its checkout."""
    project = BUILT / "typescript-bridge"
    shutil.rmtree(project, ignore_errors=True)
    shutil.copytree(ROOT / "clients/typescript/test", project)
    run(*NPM_INSTALL, typescript_checkout(), cwd=project)
    return project / "bridge.mjs"


class TypeScriptClient:
    """Forwards each call to a Node.js process. Keyword arguments become the options."""

    def __init__(self, processes: Processes, urls: list[str], timeout: float = 10, **options: str) -> None:
        arguments = json.dumps([urls, {"timeoutMs": timeout * 1000, **options}])
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        self.process = processes.spawn("bridge", "node", bridge(), arguments, **pipes)

    def __getattr__(self, method: str) -> Any:
        return functools.partial(self.call, "client", camel_case(method))

    def call(self, object: str, method: str, *args: Any, **options: Any) -> Any:
        if options:
            args += ({camel_case(name): value for name, value in options.items()},)
        call = {"object": object, "method": method, "args": args}
        line = json.dumps(call, default=lambda value: {"$bytes": value.hex()}).replace("NaN", '"$NaN"')
        self.process.stdin.write(f"{line}\n".encode())
        self.process.stdin.flush()

        match json.loads(self.process.stdout.readline(), object_hook=revive_bytes):
            case {"error": {"name": "ClientError", **error}}:
                raise ClientError(**error)
            case {"error": error}:
                raise ValueError(error["message"])
            case {"iterator": name}:
                return self.iterate(name)
            case response:
                return response["result"]

    def iterate(self, name: str) -> Iterator[Any]:
        while not (step := self.call(name, "next"))["done"]:
            yield step["value"]


def camel_case(name: str) -> str:
    return re.sub("_(.)", lambda found: found[1].upper(), name)


def revive_bytes(value: dict[str, Any]) -> Any:
    return bytes.fromhex(value["$bytes"]) if "$bytes" in value else value
