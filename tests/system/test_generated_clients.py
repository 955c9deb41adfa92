"""Clients that are generated from the OpenAPI document work with the generators' default options."""

import pytest

from support.programs import BUILT, JVM_FLAGS, SOURCES

pytestmark = pytest.mark.long(part="openapi")

# `.ci/long openapi` installs openapi/requirements.txt here.
GENERATORS = BUILT / "openapi/bin"
# Each client prints a value, a counter twice, a score, a transferred amount, and the number of shards.
EXPECTED = ["hello", "1", "9007199254740995", "1.5", "5", "2"]


@pytest.fixture
def node(cluster, processes):
    """A node whose document is in `openapi.json`."""
    processes.env["PATH"] = f"{GENERATORS}:{processes.env['PATH']}"
    [node] = cluster.start("--shards", 2, count=1)
    (processes.directory / "openapi.json").write_bytes(node.request("GET", "/openapi.json"))
    return node


def test_a_generated_go_client_works(node, processes):
    processes.env |= {"JDK_JAVA_OPTIONS": " ".join(JVM_FLAGS), "CGO_ENABLED": "0"}
    processes.run("openapi-generator-cli", "generate", "-i", "openapi.json", "-g", "go", "-o", "sagedb")

    printed = processes.run("go", "run", "-C", "sagedb", SOURCES / "openapi/client.go", node.url)
    assert printed.split() == EXPECTED


def test_a_generated_python_client_works(node, processes):
    processes.env["PYTHONPATH"] = str(processes.directory)
    package = ["--meta", "none", "--output-path", "sagedb"]
    processes.run("openapi-python-client", "generate", "--path", "openapi.json", *package)

    printed = processes.run("python", SOURCES / "openapi/client.py", node.url)
    assert printed.split() == EXPECTED
