"""Builds deploy/Containerfile, and runs it without a daemon. This needs root."""

import json
import os
import shutil
import subprocess
from pathlib import Path

from support.nodes import SAGE
from support.processes import ROOT, TIMEOUT, run, until
from support.programs import BUILT


def debian():
    """The files of a minimal Debian, which are kept between runs."""
    complete = BUILT / "debian"
    if not complete.exists():
        partial = BUILT / "debian.tmp"
        shutil.rmtree(partial, ignore_errors=True)
        partial.mkdir(parents=True)
        run("unshare", "--mount", "debootstrap", "--variant=minbase", "bookworm", partial)
        partial.rename(complete)
    return complete


class Image:
    """Has the program of the other tests, or with `from_source` the one of its own build stage."""

    def __init__(self, directory, *build_options, from_source=False):
        assert os.geteuid() == 0, "only root can give volumes to other users"
        storage = ["--root", directory / "root", "--runroot", directory / "run", "--storage-driver", "vfs"]
        self.buildah = ["buildah", *storage]

        self.create_from_files("base", debian(), "/")
        stages = ["--build-arg", "BASE=localhost/base"]
        if from_source:
            stages += self.create_rust_image()
        else:
            self.create_from_files("prebuilt", SAGE, "/sage")
            stages += ["--build-context", "build=container-image://localhost/prebuilt"]

        # Only Docker's format has health checks.
        options = ["--isolation", "chroot", "--format", "docker", "--pull-never", "--tag", "sagedb"]
        options += build_options
        file = ROOT / "deploy/Containerfile"
        run(*self.buildah, "build", *stages, *options, "--file", file, ROOT, timeout=3000)

        self.config = json.loads(run(*self.buildah, "inspect", "--type", "image", "sagedb"))["Docker"][
            "config"
        ]
        # All containers share one copy of the files, because vfs takes seconds for each.
        self.instance = run(*self.buildah, "from", "sagedb").strip()
        # Otherwise, buildah mounts a volume of its own over that of the test.
        run(*self.buildah, "config", "--volume", "/data-", self.instance)
        self.files = Path(run(*self.buildah, "mount", self.instance).strip())

    def create_rust_image(self):
        """Replaces the official image by our compiler and crates. Returns the options that use it."""
        toolchain = Path(run("rustc", "--print", "sysroot").strip())
        container = run(*self.buildah, "from", "--pull-never", "localhost/base").strip()
        for folder in ["bin", "lib"]:
            run(*self.buildah, "copy", container, toolchain / folder, f"/usr/local/{folder}")
        run(
            *self.buildah,
            "config",
            "--env",
            "CARGO_HOME=/cargo",
            "--env",
            "CARGO_NET_OFFLINE=true",
            container,
        )
        run(*self.buildah, "commit", "--rm", container, "rust")

        registry = Path(os.environ.get("CARGO_HOME", Path.home() / ".cargo")) / "registry"
        return ["--build-arg", "RUST=localhost/rust", "--volume", f"{registry}:/cargo/registry"]

    def create_from_files(self, name, source, destination):
        container = run(*self.buildah, "from", "scratch").strip()
        run(*self.buildah, "copy", container, source, destination)
        run(*self.buildah, "commit", "--rm", container, name)


class Container:
    """Has its own network, processes and host name. `options` are those of `buildah run`."""

    def __init__(self, image, processes, volume, *options, mount_point="/data"):
        self.image = image
        self.processes = processes
        self.name = f"host-{len(processes.started)}"

        unshare = ["unshare", "--net", "--pid", "--mount-proc", "--kill-child"]
        self.holder = processes.spawn(
            self.name, *unshare, "sh", "-c", "ip link set lo up; echo up; exec sleep 1h"
        )
        until("the namespaces exist", lambda: self.holder.output() == "up\n")
        self.init = int(Path(f"/proc/{self.holder.pid}/task/{self.holder.pid}/children").read_text())

        self.enter = ["nsenter", "--target", self.init, "--net", "--pid", "--mount"]
        common = ["--isolation", "chroot", "--hostname", self.name, "--volume", f"{volume}:{mount_point}"]
        self.prefix = [*self.enter, *image.buildah, "run", *common, *options, image.instance, "--"]

    def start(self, *command):
        """As `docker run`."""
        command = [*self.image.config["Entrypoint"], *(command or self.image.config["Cmd"])]
        self.main = self.processes.spawn(self.name, *self.prefix, *command)
        return self

    def exec(self, *command):
        """As `docker exec`."""
        return run(*self.prefix, *command, stdin=subprocess.DEVNULL).strip()

    def check_health(self):
        _, *command = self.image.config["Healthcheck"]["Test"]
        return self.exec(*command)

    def until_healthy(self):
        until("the container is healthy", lambda: self.main.poll() is not None or self.check_health())
        assert self.main.poll() is None, self.main.tail()
        return self

    def server_status(self):
        """The fields of the server's /proc/PID/status."""
        pid = run(*self.enter, "pidof", "sage").strip()
        lines = run(*self.enter, "cat", f"/proc/{pid}/status").splitlines()
        return {name.rstrip(":"): values for name, *values in map(str.split, lines)}

    def signal(self, name):
        """Signals the server, and returns the exit code of the container."""
        [pid] = self.server_status()["Pid"]
        run(*self.enter, "sh", "-c", f"kill -{name} {pid}")
        return self.main.wait(TIMEOUT)
