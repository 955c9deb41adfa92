"""The source code of Redis and Valkey, which has their tests."""

import hashlib

from support.processes import Processes, free_ports, run

DEBIAN = "http://deb.debian.org/debian/pool/main"


def download(path, sha256, directory, registry=DEBIAN):
    """Unpacks a source archive, and returns its root."""
    archive = directory / "source.tar.gz"
    run("curl", "-sSfL", f"{registry}/{path}", "-o", archive)
    assert hashlib.sha256(archive.read_bytes()).hexdigest() == sha256, f"{path} has changed"

    source = directory / "source"
    (source / "tests/tmp").mkdir(parents=True)
    run("tar", "xf", archive, "--strip-components=1", "-C", source)
    return source


def run_unit(source, unit, port, skipped, *flags):
    """Runs a file of `tests/unit` against the server at `port`, and returns the output."""
    command = ["tclsh", "tests/test_helper.tcl", "--single", f"unit/{unit}", "--clients", 1]
    # The runner itself listens 32 ports below its base port.
    command += ["--host", "127.0.0.1", "--port", port, "--baseport", free_ports() + 32]
    command += ["--durable", "--ignore-encoding", "--ignore-digest", *flags]
    for name in skipped:
        command += ["--skiptest", name]

    with Processes(source) as processes:
        processes.env["TERM"] = "dumb"
        runner = processes.spawn(f"{unit.replace('/', '-')}-{port}", "timeout", 600, *command)
        runner.wait()
        return runner.output()
