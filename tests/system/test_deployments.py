"""A client works with TLS, users and several shards, in each way that it can reach a cluster."""

import re

import pytest
import redis

from support.nodes import ADMIN
from support.processes import until

pytestmark = pytest.mark.long(part="reconnects")


@pytest.fixture
def cluster(cluster):
    cluster.enable_tls()
    cluster.enable_users()
    cluster.enable_cluster_ports()
    cluster.enable_sentinel_ports()
    cluster.start("--shards", 3)
    return cluster


def test_haproxy_spreads_connections_over_the_live_nodes(cluster):
    balancer = cluster.start_haproxy()
    client = redis.from_url(balancer.redis_url, ssl_ca_certs=cluster.ca_file)
    assert client.mset({"a": 1, "b": 2, "c": 3})
    with pytest.raises(redis.AuthenticationError):
        redis.from_url(f"rediss://{balancer.address}", ssl_ca_certs=cluster.ca_file).get("a")

    def reaches(nodes):
        return {run_id(balancer) for _ in range(6)} == {run_id(node) for node in nodes}

    victim, *survivors = cluster.nodes
    assert reaches(cluster.nodes)
    victim.freeze()
    until("HAProxy avoids the frozen node", lambda: reaches(survivors))

    victim.kill()
    until("all shards serve", lambda: balancer.redis("mget", "a", "b", "c").split() == ["1", "2", "3"])


def test_clients_of_sentinel_and_of_redis_cluster_see_the_same_keys(cluster):
    access = {"username": ADMIN, "password": cluster.password, "ssl": True, "ssl_ca_certs": cluster.ca_file}
    primary = cluster.primary()

    sentinel = redis.Sentinel([("127.0.0.1", primary.sentinel.port)], sentinel_kwargs=access, **access)
    assert sentinel.master_for("mymaster").mset({"a": 1, "b": 2, "c": 3})

    client = redis.RedisCluster("127.0.0.1", primary.cluster_endpoint().port, **access)
    assert client.mget_nonatomic("a", "b", "c") == [b"1", b"2", b"3"]


def run_id(endpoint):
    with endpoint.connect(timeout=2) as connection:
        return re.search(r"run_id:(\w+)", connection.call("INFO", "server"))[1]
