"""The system suite: real client libraries, with their default settings, against real nodes.

Usage: pytest tests/system [--rounds N] [-s]

Needs redis-cli, Go, Maven, JDK 17, and a built `sage` in target/release or in `SAGE_BIN`.
`.ci/long system` installs them.
"""

import pytest

from nodes import Cluster


def pytest_addoption(parser):
    parser.addoption("--rounds", type=int, default=10, help="how often each test repeats its fault")


@pytest.fixture
def rounds(request):
    return range(request.config.getoption("rounds"))


@pytest.fixture
def cluster(tmp_path):
    """A cluster without nodes. Those that the test starts end with it; their logs stay in `tmp_path`."""
    cluster = Cluster(tmp_path)
    yield cluster
    for node in cluster.nodes:
        node.kill()
