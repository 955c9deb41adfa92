"""The Valkey tests, against Redis and against `sage dev`, with several databases."""

import os
import re
import shutil
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from support.processes import Processes
from support.programs import start_redis
from support.sources import download, run_unit

pytestmark = pytest.mark.long(part="suites")

SOURCE = "v/valkey/valkey_9.1.2.orig.tar.gz"
SHA256 = "8e8557da7426a51b4e0fb514a65ef6241dc7c85cb408243af389070abf379cec"
FAILURES_MAX = 60
# The suite's own tags for tests of a server's internals and administration.
TAGS = (
    "-slow -ipv6 -needs:debug -needs:pfdebug -needs:repl -needs:save -needs:latency -needs:config-maxmemory"
)
# With Redis, too, these fail. They would never end, or would make later tests of their files fail.
BROKEN_WITH_REDIS = [
    "Client tracking prefixes memory overhead",
    "FUNCTION - test loading function during the flush async",
    "Keyspace notification: expired event (Expiration time is already expired)",
    "Protocol desync regression test #4",
    "Script return recursive object",
]


@pytest.fixture
def source(tmp_path):
    source = download(SOURCE, SHA256, tmp_path)
    # The runner looks for this program, although it starts no server.
    (source / "src/valkey-server").symlink_to(shutil.which("redis-server"))
    return source


def test_each_test_that_passes_only_with_redis_has_a_known_reason(cluster, source, options):
    lines = Path(__file__).with_name("valkey-failures.txt").read_text().splitlines()
    expected = {line.removeprefix("skip: ") for line in lines if line and not line.startswith("#")}
    skipped = [line.removeprefix("skip: ") for line in lines if line.startswith("skip: ")]

    units = options.unit or all_units(source)
    tests = 0
    failures = set()
    passes = set()
    with ThreadPoolExecutor(os.cpu_count()) as pool:
        results = pool.map(lambda unit: run_with_both(cluster, source, unit, skipped), units)
        for unit, (with_redis, with_sage) in zip(units, results, strict=True):
            tests += len(with_redis)
            failures |= with_redis - with_sage
            passes |= with_sage
            for name in sorted(with_redis - with_sage - expected):
                print(f"{unit}: unexpected failure: {name}")

    for name in sorted((expected & passes) - failures):
        print(f"passes now: {name}")
    print(f"of {tests} Valkey tests that pass with Redis, {len(failures)} fail")

    assert tests > 0
    assert failures <= expected
    assert len(failures) <= FAILURES_MAX


def all_units(source):
    root = source / "tests/unit"
    files = sorted([*root.glob("*.tcl"), *root.glob("type/*.tcl")])
    return [str(file.relative_to(root).with_suffix("")) for file in files]


def run_with_both(cluster, source, unit, skipped):
    """The tests that pass with Redis, and those that pass with SageDB."""
    with Processes(cluster.directory / "redis" / unit) as processes:
        with_redis = passing_tests(source, unit, start_redis(processes), skipped=[])
    if not with_redis:
        return set(), set()

    node = cluster.start_dev()
    with_sage = passing_tests(source, unit, node.port, skipped)
    node.destroy()
    return with_redis, with_sage


def passing_tests(source, unit, port, skipped):
    """The names of the tests that pass each time that they run."""
    flags = ["--timeout", 300, "--dont-clean", "--dont-pre-clean", "--tags", TAGS]
    output = run_unit(source, unit, port, BROKEN_WITH_REDIS + skipped, *flags)

    passed = re.findall(r"(?m)^\[ok\]: (.*) \(\d+ ms\)$", output)
    failed = re.findall(r"(?m)^\[err\]: (.*) in tests/unit/", output)
    return set(passed) - set(failed)
