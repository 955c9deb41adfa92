"""The clients in `clients/` pass the same tests. test_recipes.py runs their shop."""

import functools
import json
import select
import socket
import socketserver
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from multiprocessing.pool import ThreadPool
from typing import Any

import pytest

from sagedb_client import Client, ClientError
from support.http_clients import LANGUAGES, PIP, PYTHON_CLIENT, TypeScriptClient
from support.nodes import Cluster, Node
from support.processes import TIMEOUT, Processes, free_ports

# A watch that misses an event would wait forever.
pytestmark = [pytest.mark.quick, pytest.mark.timeout(TIMEOUT, func_only=True)]

Connect = Callable[..., Client]

ODD_TEXTS = ["a b+c", "a&key=b#c?", "100%25", "{tag}/../x", "line\nfeed\r", "\u2028\x85", "\ufeffé🛒", '"\\']
LOST = b""
BAD_GATEWAY = b"HTTP/1.1 502 Bad Gateway\r\nConnection: close\r\n\r\n<html>"
REFUSAL = b'HTTP/1.1 %d No\r\nConnection: close\r\n\r\n{"error":"no","code":"%s","outcome":"not_applied"}'
UNAVAILABLE = REFUSAL % (503, b"unavailable")
DISK_FULL = REFUSAL % (507, b"disk_full")


class Proxy(socketserver.ThreadingTCPServer):
    """Forwards requests to a node, but replaces the next responses with `responses`."""

    daemon_threads = True

    def __init__(self, node: Node) -> None:
        super().__init__(("127.0.0.1", 0), socketserver.BaseRequestHandler)
        self.url = f"http://127.0.0.1:{self.server_address[1]}"
        self.node = node
        self.responses: list[bytes] = []
        self.before_scan: Callable[[], object] = lambda: None

    def finish_request(self, client: socket.socket, _address: object) -> None:
        with self.node.open_socket(TIMEOUT) as server, suppress(ConnectionError):
            while True:
                [source, *_], _, _ = select.select([client, server], [], [])
                data = source.recv(65536)
                if not data:
                    return
                if source is server and self.responses:
                    client.sendall(self.responses.pop(0))
                    return

                if data.startswith(b"GET /keys"):
                    self.before_scan()
                (server if source is client else client).sendall(data)


@pytest.fixture(scope="module")
def shared_node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    with Processes(tmp_path_factory.mktemp("dev")) as processes:
        yield Cluster(processes).start_dev()


@pytest.fixture
def node(shared_node: Node) -> Node:
    shared_node.request("DELETE", "/keys?all=true")
    return shared_node


@pytest.fixture
def proxy(node: Node) -> Iterator[Proxy]:
    with Proxy(node) as proxy:
        threading.Thread(target=proxy.serve_forever, args=[0.01]).start()
        yield proxy
        proxy.shutdown()


@pytest.fixture(params=LANGUAGES)
def connect(request: pytest.FixtureRequest, processes: Processes) -> Connect:
    return Client if request.param == "python" else functools.partial(TypeScriptClient, processes)


@pytest.fixture
def client(connect: Connect, node: Node) -> Client:
    return connect([node.url])


@contextmanager
def fails(code: str, outcome: str = "not_applied") -> Iterator[pytest.ExceptionInfo[ClientError]]:
    with pytest.raises(ClientError) as raised:
        yield raised
    assert (raised.value.code, raised.value.outcome) == (code, outcome)


def summary(event: Any) -> tuple[object, ...]:
    if event["kind"] == "reset":
        return "reset", {item["key"]: item["value"] for item in event["items"]}
    return event["kind"], event["item"]["key"], event["item"].get("value")


def test_the_python_client_installs_from_a_checkout(processes: Processes) -> None:
    processes.run(*PIP, "install", "--no-deps", "--no-build-isolation", "--target", ".", PYTHON_CLIENT)
    processes.run(sys.executable, "-c", "from sagedb_client import Client")
    assert (processes.directory / "sagedb_client/py.typed").exists()


def test_keys_and_values_arrive_unchanged(client: Client) -> None:
    large = ["é" * 2**20, bytes(range(256)) * 2**13]
    values = [*ODD_TEXTS, *large, "", "10", 10, None, False, b"", {"list": [1.5, "ë"]}]
    expected = {f"{ODD_TEXTS[at % len(ODD_TEXTS)]}{at}": value for at, value in enumerate(values)}
    watch = client.watch("")
    assert summary(next(watch)) == ("reset", {})

    for key, value in expected.items():
        client.put(key, value)
        assert client.get(key)["value"] == value
        assert summary(next(watch)) == ("put", key, value)

        copy = [{"op": "put", "key": key, "value": value}, {"op": "get", "key": key}]
        assert client.txn([{"key": key, "value": value}], copy)["results"][1]["value"] == value
        assert summary(next(watch)) == ("put", key, value)

    assert [(item["key"], item["value"]) for item in client.scan_all(limit=3)] == sorted(expected.items())
    assert client.count(ODD_TEXTS[1]) == 2


def test_input_that_would_change_on_its_way_is_refused(client: Client) -> None:
    with pytest.raises(ValueError):
        client.put("half a pair \ud83d", 1)
    with pytest.raises(ValueError):
        client.put("price", {"net": float("nan")})
    with fails("invalid_parameter"):
        client.incr("stock", None)
    assert client.count() == 0


def test_a_condition_compares_a_version_of_16_digits_exactly(client: Client, node: Node) -> None:
    node.request("POST", "/restore", json.dumps({"key": "k", "value": "a", "ts": 1, "version": 2**52 - 9}))
    version = node.get("/kv?key=k")["version"]
    assert client.get("k")["version"] == version > 10**15

    with fails("version_mismatch") as raised:
        client.put("k", "b", condition=version - 1)
    assert raised.value.version == version
    with fails("version_mismatch"):
        client.put("k", "b", condition="absent")

    assert client.txn([{"key": "k", "version": version}], [])["succeeded"]
    assert client.put("k", "b", condition=version)["version"] == version + 1
    assert client.delete("k", condition="present")["existed"]
    assert client.get("k") is None


def test_a_put_can_keep_the_expiry_and_store_a_document(client: Client) -> None:
    client.put("cart", {"tea": 1})
    expires = client.touch("cart", "1h")["expires"]
    client.put("cart", {"tea": 2}, ttl="keep", type="document")

    cart = client.get("cart")
    assert (cart["value"], cart["type"]) == ({"tea": 2}, "document")
    assert cart["expires"] == pytest.approx(expires, abs=1000)


def test_a_large_collection_is_read_whole(client: Client) -> None:
    elements = [f"{number:0100}" for number in range(6000)]
    client.command(["RPUSH", "list", *elements], deduplicate=False)
    client.command(["HSET", "hash", *elements], deduplicate=False)

    assert client.get("list")["value"] == elements
    assert client.get("hash")["value"] == dict(zip(elements[::2], elements[1::2], strict=True))


def test_a_write_whose_response_is_lost_takes_effect_once(connect: Connect, proxy: Proxy) -> None:
    client = connect([proxy.url])

    proxy.responses = [LOST, BAD_GATEWAY, UNAVAILABLE]
    assert client.incr("sold")["value"] == 1
    proxy.responses = [LOST]
    client.put("cart", "x" * 5000, condition="absent")

    assert client.incr("sold", 5, idempotency_key=proxy.url)["value"] == 6
    assert client.incr("sold", 5, idempotency_key=proxy.url)["value"] == 6


def test_a_retry_tells_the_outcome_of_a_transaction(connect: Connect, proxy: Proxy) -> None:
    client = connect([proxy.url])
    client.put("cart", b"x" * 5000)

    proxy.responses = [LOST]
    sell = [{"op": "incr", "key": "stock", "by": -1}]
    sale = client.txn([{"key": "stock", "min": 1}], sell, [{"op": "get", "key": "cart"}])
    assert not sale["succeeded"]
    assert sale["results"][0]["code"] == "reply_dropped"

    proxy.responses = [LOST]
    assert client.multi_exec([["INCR", "sold"], ["RPUSH", "mail", "a"]]) == [{"result": 1}, {"result": 1}]
    proxy.responses = [LOST]
    assert client.command(["RPUSH", "mail", "b"]) == 2


def test_a_write_counts_as_not_applied_only_if_that_is_certain(connect: Connect, proxy: Proxy) -> None:
    dead = f"http://127.0.0.1:{free_ports()}"
    with fails("unreachable"):
        next(connect([dead], timeout=0.5).watch(""))

    client = connect([dead, proxy.url])
    proxy.responses = [UNAVAILABLE, DISK_FULL]
    with fails("disk_full"):
        client.incr("a")
    proxy.responses = [LOST, DISK_FULL]
    with fails("no_response", "unknown"):
        client.incr("a")

    proxy.responses = [BAD_GATEWAY]
    with fails("invalid_response", "unknown"):
        client.command(["INCR", "b"], deduplicate=False)
    assert client.get("b")["value"] == 1


def test_a_watch_reports_each_change_once_and_lists_again_after_a_gap(connect: Connect, proxy: Proxy) -> None:
    writer = Client([proxy.node.url])
    proxy.before_scan = lambda: writer.put("k:listed", "a")
    watch = connect([proxy.url]).watch("k:")
    assert summary(next(watch)) == ("reset", {"k:listed": "a"})

    writer.touch("k:listed", "1ms")
    assert summary(next(watch)) == ("expire", "k:listed", None)
    writer.put("k:deleted", "b")
    writer.delete("k:deleted")
    assert summary(next(watch)) == ("put", "k:deleted", "b")
    assert summary(next(watch)) == ("delete", "k:deleted", None)

    # A shard doesn't keep the changes of a flush of over 2 MiB, so the watch gets 410.
    keys = [f"k:{{tag}}{number:04000}" for number in range(600)]
    writer.txn([], [{"op": "put", "key": key, "value": 1} for key in keys])
    assert {next(watch)["item"]["key"] for _ in keys} == set(keys)
    proxy.node.redis("FLUSHALL")
    assert summary(next(watch)) == ("reset", {"k:listed": "a"})


def test_calls_and_watches_leave_a_frozen_node(
    cluster: Cluster, processes: Processes, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster.enable_tls()
    cluster.enable_users()
    monkeypatch.setenv("SSL_CERT_FILE", str(cluster.ca_file))
    processes.env["NODE_EXTRA_CA_CERTS"] = str(cluster.ca_file)

    nodes = cluster.start()
    urls = [node.url for node in nodes]
    frozen = threading.Barrier(len(LANGUAGES), action=nodes[0].freeze, timeout=TIMEOUT)

    def check(key: str, connect: Connect) -> None:
        watch = connect(urls, token=cluster.password).watch(key)
        writer = connect(urls, token=cluster.password)
        assert summary(next(watch)) == ("reset", {})
        writer.incr(key)
        assert summary(next(watch)) == ("put", key, 1)

        frozen.wait()
        written = pool.apply_async(writer.incr, [key])
        assert summary(next(watch)) == ("put", key, 2)
        assert written.get()["value"] == 2

    # Both clients wait out the silence at the same time.
    clients = {"python": Client, "typescript": functools.partial(TypeScriptClient, processes)}
    with ThreadPool(2 * len(clients)) as pool:
        pool.starmap(check, clients.items())
