"""Upstash's published clients work over HTTP, unchanged."""

import asyncio

import pytest
import upstash_redis
import upstash_redis.asyncio
from upstash_redis.errors import UpstashError

from support.processes import until
from support.programs import SOURCES, javascript

pytestmark = pytest.mark.long(part="upstash")


@pytest.fixture(params=["one_shard", "three_shards", "three_shards_with_tls_and_a_restricted_user"])
def is_restricted(request, cluster, processes, monkeypatch):
    """Starts three nodes, and sets the variables that the clients read."""
    is_restricted = "restricted" in request.param
    if is_restricted:
        cluster.enable_tls()
        cluster.enable_users()
    node, _, _ = cluster.start("--shards", 1 if request.param == "one_shard" else 3)
    variables = {"UPSTASH_REDIS_REST_URL": node.url, "UPSTASH_REDIS_REST_TOKEN": "unused"}

    if is_restricted:
        assert node.redis("acl", "setuser", "app", "on", ">secret", "~app:*", "+@all", "-@admin") == "OK"
        until("the node knows the user", lambda: node.redis("auth", "app", "secret") == "OK")
        variables["UPSTASH_REDIS_REST_TOKEN"] = "app:secret"
        variables["NODE_EXTRA_CA_CERTS"] = variables["SSL_CERT_FILE"] = str(cluster.ca_file)

    processes.env |= variables
    for name in variables.keys() - {"NODE_EXTRA_CA_CERTS"}:
        monkeypatch.setenv(name, variables[name])
    return is_restricted


@pytest.fixture(scope="module")
def program():
    """Installs the packages before a test replaces the authorities that npm trusts."""
    return javascript("upstash", SOURCES / "upstash")


def test_the_javascript_client_and_its_rate_limiters_work(program, processes, is_restricted):
    processes.run(*program, "restricted" if is_restricted else "open")


def test_the_python_client_works(is_restricted):
    client = upstash_redis.Redis.from_env()
    for value in ["OK", "ë 😀", ""]:
        assert client.set("app:value", value, ex=100)
        assert client.get("app:value") == value
    assert client.incrby("app:big", 2**53 + 1) == 2**53 + 1
    assert client.hset("app:user", values={"name": "Ann", "age": 30}) == 2
    assert client.hgetall("app:user") == {"name": "Ann", "age": "30"}
    assert client.zadd("app:board", {"ann": 2.5}) == 1
    assert client.zrange("app:board", 0, -1, withscores=True) == [("ann", 2.5)]
    assert client.json.set("app:doc", "$", {"tags": ["a"]})
    assert client.json.get("app:doc", "$.tags") == [["a"]]
    assert client.eval("return redis.call('incr', KEYS[1])", keys=["app:count"]) == 1

    assert client.pipeline().rpush("app:jobs", "a", "b").lpop("app:jobs").exec() == [2, "a"]
    assert client.multi().decrby("app:ann", 5).incrby("app:bob", 5).exec() == [-5, 5]
    with pytest.raises(UpstashError, match="WRONGTYPE"):
        client.lpop("app:user")

    if is_restricted:
        with pytest.raises(UpstashError, match="NOPERM"):
            client.set("other", 1)

    async def increment():
        async with upstash_redis.asyncio.Redis.from_env() as client:
            return await asyncio.gather(*(client.incr("app:count") for _ in range(20)))

    assert sorted(asyncio.run(increment())) == list(range(2, 22))
