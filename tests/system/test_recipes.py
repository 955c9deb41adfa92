"""The recipes that install packages print what their pages show. tests/recipes.rs runs the other recipes.

A recipe is a `##` section with one `sh` block, and its output in a `text` block. A `console` block is
not executed. Each other block is a file, whose name is in its first line.
"""

import json
import re
import shlex
import shutil
import sys

import pytest

from support import http_clients
from support.nodes import SAGE
from support.processes import ROOT, Processes, free_ports
from support.programs import JVM_FLAGS, SOURCES
from support.search import SEARCH_PYTHON, STAND_INS

RECIPE_SECONDS_MAX = 900
# The page and the section of each recipe.
RECIPES = {
    "asynq": ("queues", "asynq"),
    "bullmq": ("queues", "BullMQ"),
    "celery": ("queues", "Celery"),
    "django": ("frameworks", "Django"),
    "express": ("frameworks", "Express"),
    "langgraph": ("frameworks", "LangGraph"),
    "rate-limit": ("locks", "A rate limit"),
    "redisson": ("locks", "Redisson"),
    "redlock": ("locks", "Redlock"),
    "semantic-search": ("search", "Semantic search"),
    "shop": ("shop", "A shop with a live view"),
    "spring-boot": ("frameworks", "Spring Boot"),
}
# For each recipe in Python or JavaScript: the packages that it installs, and their lock file.
PACKAGES = SOURCES / "recipes"


@pytest.fixture
def dev(cluster, processes):
    """Starts `sage dev`, and sets up `sage` and `curl` as docs/get-started.md describes."""
    node = cluster.start_dev()
    (processes.directory / "sage").symlink_to(SAGE)
    (processes.directory / ".curlrc").write_text('silent\nwrite-out = "\\n"\n')
    processes.env["PATH"] = f"{processes.directory}:{processes.env['PATH']}"
    processes.env["SAGE_URL"] = f"http://127.0.0.1:{node.port}"
    processes.env["CURL_HOME"] = str(processes.directory)
    return node


@pytest.mark.quick
@pytest.mark.parametrize("recipe", ["celery", "django"])
def test_a_python_recipe_works_as_documented(dev, processes, recipe):
    assert packages_of(recipe) == (PACKAGES / recipe / "requirements.in").read_text().split()

    locked = PACKAGES / recipe / "requirements.txt"
    processes.run(sys.executable, "-m", "pip", "install", "--target", "packages", "--requirement", locked)
    processes.env["PYTHONPATH"] = "packages"

    errors = follow(processes, recipe, {4000: dev.port})
    assert errors == ""


@pytest.mark.quick
@pytest.mark.parametrize("recipe", ["bullmq", "express", "rate-limit", "redlock"])
def test_a_javascript_recipe_works_as_documented(dev, processes, recipe):
    dependencies = json.loads((PACKAGES / recipe / "package.json").read_text())["dependencies"]
    assert packages_of(recipe) == [f"{name}@{version}" for name, version in dependencies.items()]

    shutil.copytree(PACKAGES / recipe, processes.directory, dirs_exist_ok=True)
    processes.run("npm", "ci", "--ignore-scripts", "--no-audit")

    errors = follow(processes, recipe, {4000: dev.port, 3000: free_ports()})
    assert errors == ""


@pytest.mark.quick
@pytest.mark.parametrize("language", http_clients.LANGUAGES)
def test_a_shop_counts_exactly_while_its_nodes_are_killed(processes: Processes, language: str) -> None:
    if language == "python":
        http_clients.install_wheel(processes)
        # Without `site`, the shop sees only the wheel and the dependencies that it declares.
        processes.env |= {"SHOP": f"{sys.executable} -S shop.py", "PYTHONPATH": "packages"}
    else:
        http_clients.install_tarball(processes)
        processes.env["SHOP"] = "node shop.mjs"

    (processes.directory / "sage").symlink_to(SAGE)
    processes.env["PATH"] = f"{processes.directory}:{processes.env['PATH']}"
    first = free_ports()
    follow(processes, "shop", {4101: first, 4102: first + 1, 4103: first + 2})


@pytest.mark.long(part="libraries")
@pytest.mark.parametrize("recipe", ["asynq", "redisson", "spring-boot"])
def test_a_recipe_works_as_documented(cluster, processes, recipe):
    processes.env = {"JDK_JAVA_OPTIONS": " ".join(JVM_FLAGS), "CGO_ENABLED": "0"} | processes.env
    follow(processes, recipe, {4000: cluster.start_dev().port})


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


def text_of(recipe):
    """A recipe's section of its page."""
    page, title = RECIPES[recipe]
    sections = (ROOT / f"docs/recipes/{page}.md").read_text().split("\n## ")
    [section] = [section for section in sections if section.startswith(f"{title}\n")]
    return section


def packages_of(recipe):
    """The arguments of a recipe's `pip install` or `npm install`."""
    text = text_of(recipe)
    [arguments] = re.findall(r"(?m)^(?:pip|npm) install (.*)", text)
    return shlex.split(arguments)


def follow(processes, recipe, ports):
    """Runs a recipe, and returns its standard error. `ports` maps each port of the page to the real one."""
    text = text_of(recipe)
    for shown, real in ports.items():
        text = re.sub(rf"(127\.0\.0\.1:|listen\(){shown}\b", rf"\g<1>{real}", text)

    blocks = re.findall(r"(?ms)^```(\w+)\n(.*?)^```", text)
    [commands] = [block for language, block in blocks if language == "sh"]
    [expected] = [block for language, block in blocks if language == "text"]

    for language, block in blocks:
        if language not in ("sh", "text", "console"):
            file = processes.directory / block.split()[1]
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_text(block)

    # The trap ends the background jobs of a recipe that fails.
    script = f"trap 'kill -9 $(jobs -p) 2> /dev/null || true' EXIT\nexec > printed.txt\n{commands}"
    shell = processes.spawn("recipe", "bash", "-ec", script)
    assert shell.wait(RECIPE_SECONDS_MAX) == 0, shell.tail()
    assert (processes.directory / "printed.txt").read_text() == expected
    return shell.output()
