"""The tests of redis-py for the `JSON.*` commands."""

import sys

import pytest

from support.suites import run_redis_py

pytestmark = pytest.mark.long(part="search")

PASSES_MIN = 52


@pytest.mark.parametrize("shards", [1, 3])
@pytest.mark.parametrize("protocol", [2, 3], ids=["resp2", "resp3"])
def test_the_json_tests_of_redis_py_pass(cluster, processes, protocol, shards):
    node = cluster.start_dev("--shards", shards)
    run_redis_py(processes, sys.executable, "test_json.py", node, protocol).check(PASSES_MIN)
