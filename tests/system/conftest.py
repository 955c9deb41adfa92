"""The system suite: third-party programs against real nodes. See docs/testing.md."""

import signal
import subprocess
import sys

import pytest

from support import namespaces
from support.nodes import Cluster
from support.processes import ROOT, Processes

SIZES = {
    "--rounds": (10, "how often a test repeats its fault"),
    "--restores": (50, "how many points in time are restored after a disaster"),
    "--outage-seconds": (300, "for how long the archive's bucket is down"),
    "--down-seconds": (12, "for how long a leader stays down if a client waits for it"),
    "--mbits": (20, "the Mbit/s of a thin link to the bucket"),
    "--jobs": (100_000, "how many jobs each queue library runs"),
    "--keys": (1_000_000, "how many keys are migrated"),
    "--groups": (33, "to how many groups the large cluster grows"),
}


def pytest_addoption(parser):
    for flag, (default, meaning) in SIZES.items():
        parser.addoption(flag, type=int, default=default, help=f"{meaning} (default: {default})")
    parser.addoption("--unit", action="append", help="only this Redis or Valkey unit, such as type/list")
    parser.addoption("--on-redis", action="store_true", help="run test_client_faults.py against Redis")


def pytest_configure():
    # Fixtures then end their processes, as after Ctrl-C.
    signal.signal(signal.SIGTERM, signal.default_int_handler)


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(items):
    require_gates(items)

    # Here, pytest selects by markers and names.
    yield

    for index, item in enumerate(items):
        if item.get_closest_marker("isolated") and not namespaces.is_isolated():
            items[index] = pytest.Function.from_parent(item.parent, name=item.name, callobj=run_isolated)


def require_gates(tests):
    long_gate = (ROOT / ".ci/long").read_text()
    for test in tests:
        parts = [marker.kwargs["part"] for marker in test.iter_markers("long")]
        is_long = any(f"system_tests {part}" in long_gate for part in parts)
        if not is_long and not test.get_closest_marker("quick"):
            raise pytest.UsageError(f"no gate runs {test.nodeid}; see the markers in pytest.ini")


def run_isolated(request, tmp_path):
    """Runs one test in another pytest, because a process with threads can't enter a user namespace."""
    test = f"{request.path}::{request.node.name}"
    sizes = [f"{flag}={request.config.getoption(flag)}" for flag in SIZES]
    command = [sys.executable, "-m", "pytest", "-qqs", test, f"--basetemp={tmp_path}", *sizes]

    with subprocess.Popen([*namespaces.UNSHARE, *command], env=namespaces.environment()) as child:
        try:
            if child.wait() != 0:
                pytest.fail("the test failed in its namespaces; see its output", pytrace=False)
        finally:
            child.terminate()


@pytest.fixture
def options(request):
    return request.config.option


@pytest.fixture
def rounds(options):
    return range(options.rounds)


@pytest.fixture
def processes(tmp_path):
    """Runs programs in `tmp_path`, and ends them with the test. After a failure, their logs stay there."""
    with Processes(tmp_path) as processes:
        yield processes


@pytest.fixture
def cluster(processes):
    """A cluster that has no nodes yet."""
    return Cluster(processes)
