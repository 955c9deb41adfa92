"""The recipes that need Java or Go print what their pages show. tests/recipes.rs runs the other pages.

A page has one `sh` block, and its output in a `text` block. Each other block is a file, whose name
is in its first line.
"""

import re

import pytest

from support.processes import ROOT
from support.programs import JVM_FLAGS

pytestmark = pytest.mark.long(part="libraries")


@pytest.mark.parametrize("page", ["asynq", "redisson", "spring-boot"])
def test_a_recipe_works_as_documented(cluster, processes, page):
    text = (ROOT / f"docs/recipes/{page}.md").read_text()
    text = text.replace("127.0.0.1:4000", cluster.start_dev().address)
    blocks = re.findall(r"(?ms)^```(\w+)\n(.*?)^```", text)
    [commands] = [block for language, block in blocks if language == "sh"]
    [expected] = [block for language, block in blocks if language == "text"]

    for language, block in blocks:
        if language not in ("sh", "text"):
            file = processes.directory / block.split()[1]
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_text(block)

    processes.env = {"JDK_JAVA_OPTIONS": " ".join(JVM_FLAGS), "CGO_ENABLED": "0"} | processes.env
    assert processes.run("bash", "-ec", commands) == expected
