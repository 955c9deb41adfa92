"""The recipes for Java, Go and search print what their pages show. tests/recipes.rs runs the other pages.

A page has one `sh` block, and its output in a `text` block. Each other block is a file, whose name
is in its first line.
"""

import re

import pytest

from support.nodes import SAGE
from support.processes import ROOT, free_ports
from support.programs import JVM_FLAGS
from support.search import SEARCH_PYTHON, STAND_INS

RECIPE_SECONDS_MAX = 900


@pytest.mark.long(part="libraries")
@pytest.mark.parametrize("page", ["asynq", "redisson", "spring-boot"])
def test_a_recipe_works_as_documented(cluster, processes, page):
    processes.env = {"JDK_JAVA_OPTIONS": " ".join(JVM_FLAGS), "CGO_ENABLED": "0"} | processes.env
    follow(processes, page, {4000: cluster.start_dev().port})


@pytest.fixture
def search_programs(processes):
    """Puts `sage`, and a `python3` with the libraries for search, on the `PATH`."""
    (processes.directory / "sage").symlink_to(SAGE)
    processes.env["PATH"] = f"{processes.directory}:{SEARCH_PYTHON.parent}:{processes.env['PATH']}"
    processes.env["PYTHONPATH"] = str(STAND_INS)


@pytest.mark.long(part="search")
def test_an_agent_resumes_after_its_node_is_killed(processes, search_programs):
    first = free_ports()
    follow(processes, "langgraph", {4101: first, 4102: first + 1, 4103: first + 2})


@pytest.mark.long(part="search")
def test_a_semantic_search_finds_a_new_article_at_once(cluster, processes, search_programs):
    follow(processes, "semantic-search", {4000: cluster.start_dev().port})


def follow(processes, page, ports):
    """Runs a page. `ports` maps each port of the page to the real one."""
    text = (ROOT / f"docs/recipes/{page}.md").read_text()
    for shown, real in ports.items():
        text = text.replace(f"127.0.0.1:{shown}", f"127.0.0.1:{real}")

    blocks = re.findall(r"(?ms)^```(\w+)\n(.*?)^```", text)
    [commands] = [block for language, block in blocks if language == "sh"]
    [expected] = [block for language, block in blocks if language == "text"]

    for language, block in blocks:
        if language not in ("sh", "text"):
            file = processes.directory / block.split()[1]
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_text(block)

    # The trap ends the background jobs of a page that fails.
    script = f"trap 'kill -9 $(jobs -p) 2> /dev/null || true' EXIT\nexec > printed.txt\n{commands}"
    shell = processes.spawn("recipe", "bash", "-ec", script)
    assert shell.wait(RECIPE_SECONDS_MAX) == 0, shell.tail()
    assert (processes.directory / "printed.txt").read_text() == expected
