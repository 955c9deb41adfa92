"""The redis-py tests for the `JSON.*` commands."""

import pytest

from support.search import SEARCH_PYTHON
from support.suites import run_redis_py

pytestmark = pytest.mark.long(part="search")

PASSES_MIN = 54


@pytest.mark.parametrize("shards", [1, 3])
@pytest.mark.parametrize("protocol", [2, 3], ids=["resp2", "resp3"])
def test_the_json_tests_of_redis_py_pass(cluster, processes, protocol, shards):
    node = cluster.start_dev("--shards", shards)
    run_redis_py(processes, SEARCH_PYTHON, "test_json.py", node, protocol).check(PASSES_MIN)
