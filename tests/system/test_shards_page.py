"""The examples of docs/shards.md print what the page shows, in which `…` stands for any text.

Each test has its own network, so the commands keep their ports and host names.
"""

import json
import re

import pytest

from support.network import Network
from support.nodes import SAGE
from support.processes import ROOT, TIMEOUT, until

pytestmark = [pytest.mark.quick, pytest.mark.isolated]

SHELL_SETUP = "trap 'kill -9 $(jobs -p) 2> /dev/null || true' EXIT\nexec > printed.txt\n"
REMOTE_FLAGS = ["--listen", "--advertise", "--insecure", "--moved"]


@pytest.fixture(autouse=True)
def programs(processes):
    (processes.directory / "sage").symlink_to(SAGE)
    processes.env["PATH"] = f"{processes.directory}:{processes.env['PATH']}"


@pytest.fixture
def hosts(processes):
    return Network(["m1", "m2", "m3"], processes.directory).hosts


def blocks(language, *titles):
    """The blocks of one language in the sections with these titles."""
    sections = (ROOT / "docs/shards.md").read_text().split("\n## ")
    by_title = dict(section.split("\n", 1) for section in sections)
    return re.findall(rf"(?ms)^```{language}\n(.*?)^```", "".join(by_title[title] for title in titles))


def follow(processes, host, *titles, then=""):
    """Runs sections in one shell, checks their output, and returns it."""
    with host.inside():
        shell = processes.spawn("page", "bash", "-ec", SHELL_SETUP + "".join(blocks("sh", *titles)) + then)
    shell.until_success()

    printed = (processes.directory / "printed.txt").read_text()
    rest = printed
    for line in "".join(blocks("text", *titles)).splitlines():
        found = re.search(".*?".join(map(re.escape, line.split("…"))), rest)
        assert found, f"{line} is not in: {rest}"
        rest = rest[found.end() :]
    return printed


def test_the_printed_commands_replicate_a_shard_of_the_quick_start(processes, hosts):
    replicate = "Replicate a shard that has data"
    example = f"node {ROOT}/examples/rest_client.js"
    printed = follow(processes, hosts["m1"], "Three shards", replicate, "A failover", then=example)

    log = (processes.directory / "4101.log").read_text()
    for command in blocks("sh", replicate)[2].splitlines():
        assert f"`{command}`" in printed
        assert f"`{command}`" in log
    assert re.search("text: hello\nname: Ann\nshard: shard-410.\nfound after the delete: false\n$", printed)


def test_a_new_replicated_shard_survives_its_first_replica(processes, hosts):
    follow(processes, hosts["m1"], "Start a replicated shard", "A failover")


def test_the_printed_commands_replace_a_lost_shard_of_the_quick_start(processes, hosts):
    follow(processes, hosts["m1"], "Three shards", "Replace a lost shard")


def test_shards_run_on_other_machines(processes, hosts):
    for block in blocks("sh", "Shards on other machines"):
        name = block.split()[2]
        with hosts[name].inside():
            processes.spawn(name, "bash", "-ec", block)

    processes.env["SAGE_URL"] = "http://m3:4000"
    shards = set()
    with hosts["m1"].inside():
        for key in "abcdefgh":
            processes.run(SAGE, "put", key, "value", "--timeout", "30s")
            assert processes.run(SAGE, "get", key).strip() == "value"
            shards.add(json.loads(processes.run(SAGE, "route", key, "-o", "json"))["shard"])
    assert shards == {"one", "two"}


def test_one_message_names_all_flags_that_a_shard_on_another_machine_lacks(processes, hosts):
    def shard(name, *flags):
        with hosts["m1"].inside():
            return processes.spawn(name, SAGE, "shard", *flags)

    def flags_in_refusal(name):
        refused = shard(name, "--listen", "0.0.0.0")
        assert refused.wait(TIMEOUT) == 2
        return [flag for flag in REMOTE_FLAGS if flag in refused.output().splitlines()[-1]]

    def until_coordinator_says(text):
        with hosts["m3"].inside():
            until(text, lambda: text in processes.run("curl", "-s", "http://127.0.0.1:4000/ready"))

    assert flags_in_refusal("without-data") == ["--advertise", "--insecure"]

    with hosts["m3"].inside():
        processes.spawn("coordinator", SAGE, "coordinator", "--shards", "http://m1:4101")
    until_coordinator_says("--listen 0.0.0.0 --advertise http://m1:4101")

    unadvertised = shard("unadvertised", "--listen", "0.0.0.0", "--insecure")
    until_coordinator_says("advertises http://127.0.0.1:4101")
    assert re.search("WARN.*--advertise.*--moved.*can be lost", unadvertised.output())
    unadvertised.stop()
    assert flags_in_refusal("with-data") == ["--advertise", "--insecure", "--moved"]

    shard("complete", "--listen", "0.0.0.0", "--advertise", "http://m1:4101", "--insecure", "--moved")
    until_coordinator_says('"ready":true')
