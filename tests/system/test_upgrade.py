"""An upgrade from the last release, whose program `.ci/long upgrade` builds and names in OLD_SAGE."""

import os
import secrets

import pytest

from support.nodes import ADMIN, SAGE
from support.processes import until

pytestmark = [
    pytest.mark.long(part="upgrade"),
    pytest.mark.skipif("OLD_SAGE" not in os.environ, reason="needs the program of the last release"),
]

# The last release could not read what these commands store.
NEW_WRITES = [
    'JSON.SET doc:new $ {"color":"red"}',
    "FT.CREATE hashes ON HASH PREFIX 1 doc: SCHEMA color TAG",
    "FT.CREATE documents ON JSON PREFIX 1 doc: SCHEMA $.color AS color TAG",
    "ACL SETUSER categories +@json +@search",
    "ACL SETUSER commands +json.get +ft.search",
]


def start_last_release(cluster, *flags):
    nodes = [cluster.new_node() for _ in range(3)]
    for node in nodes:
        node.program = os.environ["OLD_SAGE"]
        node.join(nodes, *flags)
    cluster.until_ready()
    return nodes


def restart(node, program):
    node.stop()
    node.program = program
    node.start()
    node.cluster.until_ready()


def test_a_cluster_with_passwords_and_no_tls_is_upgraded_and_then_gets_a_secret(cluster):
    old = os.environ["OLD_SAGE"]
    nodes = start_last_release(cluster)

    first = nodes[0]
    token = secrets.token_hex(16)
    assert first.redis("acl", "setuser", ADMIN, "on", f">{token}", "~*", "&*", "+@all") == "OK"
    assert first.redis("config", "set", "requirepass", "old") == "OK"
    cluster.password = token

    # The first node is also rolled back. Each version reads the passwords that the other has set.
    steps = [(first, SAGE), (first, old), *((node, SAGE) for node in nodes)]
    for number, (node, program) in enumerate(steps):
        restart(node, program)

        node.sage("user", "set", "default", "resetpass", f">pass-{number}")
        for other in nodes:
            other.sage("incr", "count")
            assert other.redis("auth", f"pass-{number}") == "OK"
            assert other.redis("get", "count").startswith("NOAUTH")

    first.sage("cluster", "finalize")
    until("the open peers are a problem", lambda: "posing as a node" in first.sage("status"))

    (cluster.directory / "peers.secret").write_text(secrets.token_hex(32))
    for node in nodes:
        node.stop()
    for node in nodes:
        node.start(*node.args, "--peer-secret-file", "peers.secret")
    cluster.until_ready()

    assert all(int(node.sage("get", "count")) == len(steps) * len(nodes) for node in nodes)
    assert "posing as a node" not in first.sage("status")


def test_json_and_search_are_refused_until_the_upgrade_is_finalized(cluster):
    nodes = start_last_release(cluster, "--shards", 2)
    first = nodes[0]
    hashes = [f"doc:{number}" for number in range(10)]
    for key in hashes:
        assert first.redis("hset", key, "color", "red") == "1"

    # The reason depends on the versions of the node and of the leader.
    for upgraded in nodes:
        restart(upgraded, SAGE)
        for node in nodes:
            for line in NEW_WRITES:
                assert node.redis(*line.split()).startswith("ERR"), f"{node}: {line}"

    for line in NEW_WRITES:
        assert "sage cluster finalize" in first.redis(*line.split()), line
    script = "return redis.call('JSON.SET', KEYS[1], '$', '1')"
    assert "sage cluster finalize" in first.redis("eval", script, 1, "doc:new")
    assert first.redis("module", "list") == ""

    # The refused commands have left nothing that prevents a rollback.
    restart(first, os.environ["OLD_SAGE"])
    assert sorted(first.redis("keys", "*").split()) == hashes
    restart(first, SAGE)

    first.sage("cluster", "finalize")
    for node in nodes:
        until(f"{node} lists the modules", lambda: "ReJSON" in node.redis("module", "list"))
    for line in NEW_WRITES:
        assert first.redis(*line.split()) == "OK", line

    for node in nodes:
        assert node.redis("json.get", "doc:new", "$.color") == '["red"]'
        for index, expected in [("hashes", hashes), ("documents", ["doc:new"])]:
            total, *keys = node.redis("ft.search", index, "@color:{red}", "nocontent").split()
            assert (total, sorted(keys)) == (str(len(expected)), expected)
