"""Runs the pytest suites of other projects, and compares their results with the expected ones.

A file in `search/failures/` lists the tests of a suite that may fail, each below its reason. A name
without parameters stands for all parameters.
"""

import re
import tempfile
from dataclasses import dataclass
from pathlib import Path

from support.programs import BUILT, SOURCES
from support.sources import download

PYPI = "https://files.pythonhosted.org/packages"
SUITE_SECONDS_MAX = 1200


@dataclass
class Package:
    """A source package."""

    path: str
    sha256: str
    registry: str = PYPI

    def source(self):
        """The unpacked package. Only the first call downloads it."""
        source = BUILT / Path(self.path).name.removesuffix(".tar.gz")
        if not source.exists():
            BUILT.mkdir(parents=True, exist_ok=True)
            with tempfile.TemporaryDirectory(dir=BUILT) as directory:
                download(self.path, self.sha256, Path(directory), self.registry).rename(source)
        return source


REDIS_PY = Package(
    "82/98/b959e0b1c336b3057d1e7b647dc4a11915be1b52314ee00ca85bde731f33/redis-8.2.1.tar.gz",
    "5006c60d5f9d2e907cd8e6c6c86353cac4e98373a3325f12bbfca8d160c5f9c7",
)


@dataclass
class Results:
    """The names of tests, such as `test_search.py::TestConfig::test_config`, without the skipped ones."""

    passed: set[str]
    failed: set[str]
    log: Path

    def check(self, passes_min, failures_file=None):
        """Also counts the passes, because suites skip the tests of a module that they don't find."""
        lines = []
        if failures_file:
            lines = (SOURCES / "search/failures" / failures_file).read_text().splitlines()
        expected = {line for line in lines if line and not line.startswith("#")}

        unexpected = [name for name in sorted(self.failed - expected) if function_of(name) not in expected]
        for name in unexpected:
            print(f"unexpected failure: {name}")
        for name in sorted(expected - self.failed - set(map(function_of, self.failed))):
            print(f"no longer fails: {name}")
        print(f"{len(self.passed)} tests passed, and {len(self.failed)} failed")

        assert not unexpected, f"{len(unexpected)} unexpected failures; see {self.log}"
        assert len(self.passed) >= passes_min, f"fewer than {passes_min} passes; see {self.log}"


def function_of(name):
    return name.partition("[")[0]


def run_suite(processes, python, source, *args):
    """Runs pytest in `source`. A library in that directory takes precedence over an installed one."""
    flags = ["-q", "-rpfE", "--tb=short", "--color=no", "--timeout=120", "-p", "no:cacheprovider"]
    flags += [f"--basetemp={processes.directory / 'suite'}"]
    suite = processes.spawn("suite", python, "-m", "pytest", *flags, *args, cwd=source)

    # Any other exit code means that not all tests have run.
    assert suite.wait(SUITE_SECONDS_MAX) in (0, 1), suite.tail()

    _, _, summary = suite.output().partition("short test summary info")
    name = r"(?:\w+/)*(\w+\.py::.*?)(?: - .*)?$"
    passed = set(re.findall(rf"(?m)^PASSED {name}", summary))
    failed = set(re.findall(rf"(?m)^(?:FAILED|ERROR) {name}", summary))

    # A test whose teardown fails is in both sets.
    return Results(passed - failed, failed, suite.log)


def run_redis_py(processes, python, file, node, protocol):
    flags = [f"--redis-url={node.redis_url}", f"--redis-mod-url={node.redis_url}", f"--protocol={protocol}"]
    # The suite's own filter needs the package `coverage`.
    flags += ["--override-ini=filterwarnings="]
    return run_suite(processes, python, REDIS_PY.source(), f"tests/{file}", *flags)
