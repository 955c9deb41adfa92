"""The Redis and redis-py tests, against three shards. The numbers that pass must not fall."""

import re

import pytest
import redis

from support.processes import run
from support.programs import PYTHON_BIN
from support.sources import download, run_unit

pytestmark = pytest.mark.long(part="suites")

REDIS_PASSES_MIN = 1895
REDIS_PY_PASSES_MIN = 840

SOURCE = "r/redis/redis_8.0.2.orig.tar.gz"
SHA256 = "caf3c0069f06fc84c5153bd2a348b204c578de80490c73857bee01d9b5d7401f"
TAGS = "-slow -needs:debug -needs:repl -needs:save"
# `tracking` is left out: each of its tests expects that the earlier ones got no invalidation too many.
UNITS = [
    "type/string",
    "type/incr",
    "type/list",
    "type/list-2",
    "type/list-3",
    "type/hash",
    "type/set",
    "type/zset",
    "type/stream",
    "type/stream-cgroups",
    "sort",
    "expire",
    "keyspace",
    "scan",
    "multi",
    "protocol",
    "bitops",
    "bitfield",
    "other",
    "pubsub",
    "scripting",
    "introspection",
    "introspection-2",
    "type/hash-field-expire",
    "hyperloglog",
    "geo",
    "dump",
    "functions",
    "slowlog",
    "acl-v2",
    "acl",
]
# These leave a transaction open or wait for an event, because SageDB refuses one of their commands,
# wait until a stream has 20 nodes, or load 50,000 libraries. All later tests of their files would fail.
SKIPPED = [
    "EXEC fails if there are errors while queueing commands #2",
    "EXEC with at least one use-memory command should fail",
    "Keyspace notifications: new key test",
    "command stats for MULTI",
    "/MONITOR can log commands issued by",
    "Verify Lua performs GC correctly after script loading",
    "Linked LMOVEs",
    "XADD mass insertion and XLEN",
    "XDEL fuzz test",
    "Keyspace notifications: stream events test",
    "Blocking XREADGROUP for stream key that has clients blocked on list",
]


@pytest.fixture
def source(tmp_path):
    source = download(SOURCE, SHA256, tmp_path)

    # This unit needs `DEBUG` only to switch off active expiry.
    unit = source / "tests/unit/type/hash-field-expire.tcl"
    text = unit.read_text().replace("external:skip needs:debug", "", 1)
    unit.write_text(re.sub(r"(?m)^[ \t]*r (debug (set-active-expire|sleep)|config set hash-max).*", "", text))

    # The first parts of these units need no server of their own.
    for name in ("acl", "acl-v2"):
        unit = source / f"tests/unit/{name}.tcl"
        unit.write_text(unit.read_text().replace(" external:skip", "", 1))
    return source


def test_the_tests_of_redis_pass(cluster, source, options):
    passes = 0
    for unit in options.unit or UNITS:
        # A new cluster, because tests leave users behind.
        node = cluster.start_dev("--shards", 3)
        output = run_unit(source, unit, node.port, SKIPPED, "--singledb", "--tags", TAGS)
        node.destroy()

        passed = sum("[ok]" in line for line in output.splitlines())
        print(f"{unit}: {passed} passed", *re.findall(r"(?m)^\[err\].*", output), sep="\n")
        passes += passed

    print(f"{passes} Redis tests passed")
    if options.unit:
        pytest.skip("the minimum applies to all units together")
    assert passes >= REDIS_PASSES_MIN


def test_the_tests_of_redis_py_pass(cluster, processes):
    version = redis.__version__
    processes.run(PYTHON_BIN / "pip", "download", "--no-deps", "--no-binary=redis", f"redis=={version}")
    processes.run("tar", "xf", f"redis-{version}.tar.gz")
    source = processes.directory / f"redis-{version}"

    node = cluster.start_dev("--shards", 3)
    flags = ["--redis-url", f"{node.redis_url}/0", "-m", "not onlycluster and not redismod"]
    flags += ["-q", "-rA", "--tb=no", "--timeout=20"]
    output = ""
    for name in ("commands", "pipeline", "pubsub", "scripting", "lock", "encoding"):
        output += run(PYTHON_BIN / "pytest", f"tests/test_{name}.py", *flags, cwd=source, check=False)

    passes = len(re.findall(r"(?m)^PASSED", output))
    print(*re.findall(r"(?m)^(?:FAILED|ERROR) .*", output), sep="\n")
    print(f"{passes} redis-py tests passed")
    assert passes >= REDIS_PY_PASSES_MIN
