"""An upgrade from the last release, whose program `.ci/long upgrade` builds and names in OLD_SAGE."""

import os
import secrets

import pytest

from support.nodes import ADMIN, SAGE
from support.processes import until

pytestmark = pytest.mark.long(part="upgrade")


@pytest.mark.skipif("OLD_SAGE" not in os.environ, reason="needs the program of the last release")
def test_a_cluster_with_passwords_and_no_tls_is_upgraded_and_then_gets_a_secret(cluster):
    old = os.environ["OLD_SAGE"]
    nodes = [cluster.new_node() for _ in range(3)]
    for node in nodes:
        node.program = old
        node.join(nodes)
    cluster.until_ready()

    first = nodes[0]
    token = secrets.token_hex(16)
    assert first.redis("acl", "setuser", ADMIN, "on", f">{token}", "~*", "&*", "+@all") == "OK"
    assert first.redis("config", "set", "requirepass", "old") == "OK"
    cluster.password = token

    # The first node is also rolled back. Each version reads the passwords that the other has set.
    steps = [(first, SAGE), (first, old), *((node, SAGE) for node in nodes)]
    for number, (node, program) in enumerate(steps):
        node.stop()
        node.program = program
        node.start()
        cluster.until_ready()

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
