"""The redis-py, RedisVL and LangGraph tests for search, and our own for libraries that build on them."""

import pytest

from support.programs import javascript
from support.search import SEARCH, SEARCH_PYTHON, STAND_INS
from support.suites import Package, run_redis_py, run_suite

pytestmark = pytest.mark.long(part="search")

# By the number of shards.
REDIS_PY_PASSES_MIN = {1: 96, 3: 93}
REDISVL_PASSES_MIN = {1: 756, 3: 752}
LANGGRAPH_PASSES_MIN = 59
LIBRARY_TESTS = 10

REDISVL = Package(
    "77/23/7ffb5e1575e414fb324d3f64ac2ed6de70f2eea9d9381909547dd2305719/redisvl-0.26.0.tar.gz",
    "db87fba908f33ab43b6d0dae5c9b3df59eb6b65166ee9e69b646a355a7bd86ed",
)
# That version of RedisVL does not support redis-py 8.
REDIS_PY_7 = Package(
    "7b/7f/3759b1d0d72b7c92f0d70ffd9dc962b7b7b5ee74e135f9d7d8ab06b8a318/redis-7.4.0.tar.gz",
    "64a6ea7bf567ad43c964d2c30d82853f8df927c5c9017766c55a1d1ed95d18ad",
)
CONFORMANCE = Package(
    "81/da/93e4e31f1f64eb12eb9b1a721161708ed7cdcacf9a105d6f6c203f903721/"
    "langgraph_checkpoint_conformance-0.0.2.tar.gz",
    "6718e00937bf2f04cdfd2cdfabea23e1dabb79a534ff4c127f305f6b40dad4e0",
)


@pytest.fixture(params=[1, 3], ids=["one_shard", "three_shards"])
def shards(request):
    return request.param


@pytest.fixture
def node(cluster, processes, shards):
    node = cluster.start_dev("--shards", shards)
    processes.env |= {"REDIS_URL": node.redis_url, "PYTHONPATH": str(STAND_INS)}
    return node


def test_the_search_tests_of_redis_py_pass(processes, node, shards):
    results = run_redis_py(processes, SEARCH_PYTHON, "test_search.py", node, protocol=2)
    results.check(REDIS_PY_PASSES_MIN[shards], "redis-py.txt")


def test_the_tests_of_redisvl_pass(processes, node, shards):
    processes.env["PYTHONPATH"] += f":{REDIS_PY_7.source()}"
    results = run_suite(processes, SEARCH_PYTHON, REDISVL.source(), "tests/integration")
    results.check(REDISVL_PASSES_MIN[shards], "redisvl.txt")


def test_the_conformance_tests_of_langgraph_pass(processes, node):
    processes.env["PYTHONPATH"] += f":{CONFORMANCE.source()}"
    results = run_suite(processes, SEARCH_PYTHON, SEARCH, "test_checkpoints.py")
    results.check(LANGGRAPH_PASSES_MIN, "langgraph.txt")


def test_libraries_for_agents_and_models_work(processes, node):
    files = ["test_langgraph_store.py", "test_langchain.py", "test_redis_om.py"]
    run_suite(processes, SEARCH_PYTHON, SEARCH, *files).check(LIBRARY_TESTS)


def test_libraries_for_valkey_work(processes, node):
    files = ["test_glide.py", "test_haystack.py"]
    run_suite(processes, SEARCH_PYTHON, SEARCH, *files).check(len(files))


@pytest.mark.parametrize("library", ["redis-om", "langchain"])
def test_libraries_for_node_work(processes, node, library):
    # These need node-redis 4, and the other modules a later version.
    processes.run(*javascript(library, SEARCH / "javascript"))
