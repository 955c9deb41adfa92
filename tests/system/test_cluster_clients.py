"""Five libraries for Redis Cluster work while a ring grows and shrinks, and leaders are killed.

Each client pipelines ascending numbers to 20 lists, and prints `KEY NUMBER` for each acknowledgement.
Once the file `stop` exists, it scans, and prints `KEY scanned`. A library may send a command twice.
"""

import collections
import re

import pytest

from support.processes import run, until
from support.programs import go, javascript, python

pytestmark = pytest.mark.long(part="clients")

LISTS = 20


def test_clients_follow_groups_that_have_nodes_of_their_own(cluster):
    cluster.enable_cluster_ports()
    first, _, _ = cluster.start()
    clients = start_clients(cluster)

    for groups in (2, 3, 4):
        cluster.launch("--into", first.url)
        kill_leader(cluster, clients, group=0)
        first.until_ring_has(groups)
    check_routing(cluster, clients, shards_per_node=1)

    for _ in range(3):
        first.sage("ring", "remove", first.get("/ring")["groups"][0]["name"])
        kill_leader(cluster, clients, group=0)
    for node in cluster.nodes[3:]:
        node.destroy()

    check_routing(cluster, clients, shards_per_node=1)
    check_histories(cluster, clients)


def test_clients_follow_groups_that_share_their_nodes(cluster):
    cluster.enable_cluster_ports()
    first, _, _ = cluster.start("--shards", 3)
    clients = start_clients(cluster)

    for name in ("shard-2", "shard-3"):
        first.sage("ring", "remove", name)
    for name in ("shard-2", "shard-3"):
        first.sage("ring", "add", f"{first.url}/shards/{name}")
        kill_leader(cluster, clients, group=-1)

    check_routing(cluster, clients, shards_per_node=3)
    check_histories(cluster, clients)


class Client:
    def __init__(self, cluster, name, command):
        self.name = name
        self.output = cluster.directory / f"{name}.out"
        with self.output.open("w") as output:
            self.process = cluster.processes.spawn(name, *command, *cluster.cluster_seeds(), stdout=output)

    def history(self):
        return re.findall(rf"(?m)^({self.name}:\S+) (\S+)\n", self.output.read_text())

    def lists_written_since(self, index):
        assert self.process.poll() is None, self.process.tail()
        return len({key for key, _ in self.history()[index:]})


def start_clients(cluster):
    commands = {
        "redis-py": [*python("cluster"), "redis-py"],
        "valkey-glide": [*python("cluster"), "valkey-glide"],
        "ioredis": [*javascript("cluster"), "ioredis"],
        "node-redis": [*javascript("cluster"), "node-redis"],
        "go-redis": go("cluster"),
    }
    clients = [Client(cluster, name, command) for name, command in commands.items()]
    until_all_lists_grow(clients)
    return clients


def until_all_lists_grow(clients):
    seen = {client: len(client.history()) for client in clients}
    for client in clients:
        until(f"{client.name} writes", lambda: client.lists_written_since(seen[client]) == LISTS, 90)


def kill_leader(cluster, clients, group):
    victim = cluster.leader(group)
    victim.kill()
    until_all_lists_grow(clients)
    victim.start()
    victim.until_ready()


def check_routing(cluster, clients, shards_per_node):
    """The clients must send nearly all commands straight to the leaders."""
    until_all_lists_grow(clients)
    ports = [node.cluster_endpoint(shard) for node in cluster.nodes for shard in range(shards_per_node)]
    until("redis-cli accepts the cluster", lambda: run("redis-cli", "--cluster", "check", ports[0].address))

    def total(field):
        infos = "\n".join(port.redis("info", "all") for port in ports)
        return sum(int(count) for count in re.findall(rf"(?m)^{field}(\d+)", infos))

    for port in ports:
        port.redis("config", "resetstat")
    forwarded_before = total("sagedb_forwarded_commands:")
    until("there are enough requests", lambda: total("cmdstat_rpush:calls=") > 5000)

    forwarded = total("sagedb_forwarded_commands:") - forwarded_before
    requests = total("cmdstat_rpush:calls=")
    print(f"{requests} requests, {forwarded} forwarded, {total('errorstat_MOVED:count=')} redirected")
    assert forwarded < requests / 100


def check_histories(cluster, clients):
    """Each scan must return each list once, and each list must have its acknowledged numbers in order."""
    (cluster.directory / "stop").touch()
    for client in clients:
        client.process.until_success()

        lists = collections.defaultdict(list)
        scanned = []
        for key, event in client.history():
            if event == "scanned":
                scanned.append(key)
            else:
                lists[key].append(event)
        assert sorted(scanned) == sorted(lists)

        for key, acknowledged in lists.items():
            known = set(acknowledged)
            without_repeats = dict.fromkeys(cluster.nodes[0].redis("lrange", key, 0, -1).split())
            stored = [number for number in without_repeats if number in known]
            assert set(stored) == known, f"{key} has lost writes"
            assert stored == acknowledged, f"{key} is reordered"
