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


def test_json_and_search_work_throughout_an_upgrade_and_a_rollback(cluster):
    old = os.environ["OLD_SAGE"]
    nodes = start_last_release(cluster, "--shards", 2)
    first = nodes[0]
    indexes = []
    documents = []

    def write_and_search():
        for node in nodes:
            key = f"doc:{len(documents)}"
            assert node.redis("json.set", key, "$", '{"color":"blue"}') == "OK"
            assert node.redis("json.set", key, "$.color", '"red"') == "OK"
            documents.append(key)

        for node in nodes:
            for key in documents:
                assert node.redis("json.get", key, "$.color") == '["red"]'
            for index in indexes:
                query = ["ft.search", index, "@color:{red}", "nocontent", "limit", 0, 100]
                total, *keys = node.redis(*query).split()
                assert (total, sorted(keys)) == (str(len(documents)), sorted(documents))

    # Each version creates indexes, and reads the indexes and documents of the other.
    steps = [(first, old), *((node, SAGE) for node in nodes), (first, old), (first, SAGE)]
    for number, (node, program) in enumerate(steps):
        restart(node, program)
        node.sage("member", "lead", node.url)

        index = f"index-{number}"
        definition = "ON JSON PREFIX 1 doc: SCHEMA $.color AS color TAG"
        assert node.redis("ft.create", index, *definition.split()) == "OK"
        indexes.append(index)
        write_and_search()

    first.sage("cluster", "finalize")
    write_and_search()


def test_collections_at_the_limits_of_their_encodings_survive_an_upgrade_and_a_rollback(cluster):
    old = os.environ["OLD_SAGE"]
    nodes = start_last_release(cluster)
    first = nodes[0]

    # The hash is still small, so it keeps the order of its fields. The sets are large.
    pairs = [text for number in range(500) for text in (f"field{number}", f"{number:0100}")]
    assert first.redis("hset", "hash", *pairs) == "500"
    assert first.redis("sadd", "set", *range(2000)) == "2000"
    assert first.redis("pfadd", "sketch", *range(1000)) == "1"

    def store(node):
        assert node.redis("sunionstore", "union", "set", "absent") == "2000"
        assert node.redis("zunionstore", "ranking", 1, "set") == "2000"
        assert node.redis("pfadd", "sketch", *range(1000)) == "0"

    def read(node):
        reads = ["hgetall hash", "hget hash field400", "hscan hash 0", "smembers union", "zscan ranking 0"]
        return [node.redis(*command.split()) for command in [*reads, "pfcount sketch"]]

    store(first)
    expected = read(first)

    # Each leader reads what the previous one has stored.
    for node, program in [(first, SAGE), (nodes[1], old), (nodes[2], SAGE), (first, old)]:
        restart(node, program)
        node.sage("member", "lead", node.url)
        assert read(node) == expected
        store(node)
