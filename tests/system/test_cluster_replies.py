"""Cluster clients send some commands to several nodes, and combine the replies.

With redis-py and with valkey-glide, the cluster ports of three shards must give the same results as a Redis
Cluster. Each case, such as `keys`, yields rows of a name and the results to compare.
"""

import glide_sync as glide
import pytest
import redis

from support.processes import free_ports, run, until
from support.programs import start_redis

pytestmark = pytest.mark.quick

KEYS = [f"key:{number}" for number in range(20)]
LIBRARY = "#!lua name=lib\nredis.register_function('first', function(keys) return keys[1] end)"
SCRIPT = "return redis.call('exists', KEYS[1])"
ERRORS = (redis.RedisError, redis.exceptions.RedisClusterException, glide.GlideError)


def test_combined_replies_equal_those_of_redis_cluster(cluster, processes, subtests):
    glide.Logger.set_logger_config(glide.LogLevel.OFF)
    cluster.enable_cluster_ports()
    nodes = cluster.launch("--shards", 3)
    node_at = {node.cluster_endpoint(shard).port: node for node in nodes for shard in range(3)}

    oracle = Clients(start_redis_cluster(processes))
    subject = Clients(sorted(node_at))
    expected = results(oracle)

    def is_balanced():
        """Placement moves leaders until each node has one."""
        return subject.is_complete() and {node_at[port] for port in subject.masters()} == set(nodes)

    with subtests.test("routing"):
        ours = routing_policies(subject.ports[0])
        theirs = routing_policies(oracle.ports[0])
        common = ours.keys() & theirs.keys()
        assert {name: ours[name] for name in common} == {name: theirs[name] for name in common}

    with subtests.test("before a failover"):
        until("the leaders have settled", is_balanced)
        assert results(subject) == expected

    victim = node_at[subject.masters()[0]]
    survivor = next(node for node in nodes if node is not victim)
    victim.kill()
    until("all shards have new leaders", lambda: survivor.redis("mset", "a", 1, "b", 1, "c", 1) == "OK")
    victim.start()

    with subtests.test("after a failover"):
        until("the leaders have settled", is_balanced)
        assert results(subject) == expected

    oracle.glide.close()
    subject.glide.close()


def start_redis_cluster(processes):
    """Returns the ports of three shards with three nodes each."""
    ports = sorted(free_ports() for _ in range(9))
    for port in ports:
        flags = ["--cluster-enabled", "yes", "--cluster-port", port + 1]
        flags += ["--cluster-config-file", f"{port}.conf", "--repl-diskless-sync-delay", 0]
        start_redis(processes, *flags, port=port)

    addresses = [f"127.0.0.1:{port}" for port in ports]
    run("redis-cli", "--cluster", "create", *addresses, "--cluster-replicas", 2, "--cluster-yes")

    # A replica is listed once it has got a write.
    for port in ports:
        redis.Redis("127.0.0.1", port).publish("start", "")
    return ports


class Clients:
    """Both clients of one cluster."""

    def __init__(self, ports):
        self.ports = ports
        until("each shard has a master and two replicas", self.is_complete)

        self.py = redis.RedisCluster(
            startup_nodes=[redis.cluster.ClusterNode("127.0.0.1", port) for port in ports]
        )
        seeds = [glide.NodeAddress("127.0.0.1", port) for port in ports]
        self.glide = glide.GlideClusterClient.create(
            glide.GlideClusterClientConfiguration(seeds, request_timeout=30_000)
        )

    def at(self, port):
        return redis.Redis("127.0.0.1", port, protocol=2, socket_timeout=30)

    def masters(self):
        return sorted({node[2][1] for node in self.at(self.ports[0]).execute_command("CLUSTER", "SLOTS")})

    def is_complete(self):
        try:
            roles = {port: self.at(port).info("replication") for port in self.ports}
            maps = [self.at(port).execute_command("CLUSTER", "SLOTS") for port in self.ports]
        except ERRORS:
            return False

        masters = [port for port, role in roles.items() if role.get("connected_slaves") == 2]
        for slots in maps:
            # A shard is its first and last slot, its master, and its replicas.
            if [len(shard) for shard in slots] != [5, 5, 5]:
                return False
            if sorted(shard[2][1] for shard in slots) != masters:
                return False
        return all(role.get("master_link_status", "up") == "up" for role in roles.values())

    def everywhere(self, *command):
        """The replies of all nodes."""
        return [self.at(port).execute_command(*command) for port in self.ports]

    def knows_masters(self):
        try:
            for key in KEYS:
                self.py.set(key, 1)
                self.glide.set(key, "1")
            self.py.nodes_manager.initialize()

            asked = sorted(
                int(address.split(b":")[1]) for address in self.glide.info([glide.InfoSection.SERVER])
            )
            return asked == sorted(node.port for node in self.py.get_primaries()) == self.masters()
        except ERRORS:
            return False


def results(clients):
    until("the clients know the masters", clients.knows_masters)
    clients.py.flushall()
    cases = (keys, events, subscriptions, activity, scripts, functions, users)
    return {name: values for case in cases for name, *values in case(clients)}


def keys(clients):
    py, valkey = clients.py, clients.glide
    for key in KEYS:
        py.set(key, 1, ex=1000)

    cursor = glide.ClusterScanCursor()
    scanned = []
    while not cursor.is_finished():
        cursor, page = valkey.scan(cursor)
        scanned += page

    yield "DBSIZE", py.dbsize(target_nodes=py.PRIMARIES), valkey.dbsize()
    yield "KEYS", sorted(py.keys(target_nodes=py.PRIMARIES)), sorted(valkey.custom_command(["KEYS", "*"]))
    yield "SCAN", sorted(py.scan_iter()), sorted(scanned)
    yield "RANDOMKEY", valkey.random_key().decode() in KEYS

    databases = [clients.at(port).info("keyspace")["db0"] for port in clients.masters()]
    yield "INFO keyspace", [sum(database[field] for database in databases) for field in ("keys", "expires")]

    yield (
        "several slots",
        valkey.mget(KEYS),
        valkey.exists(KEYS),
        py.mget_nonatomic(KEYS),
        py.delete(*KEYS[:5]),
    )
    yield "WAIT", valkey.wait(2, 30_000), valkey.wait(3, 1000), py.wait(2, 30_000, target_nodes=py.PRIMARIES)
    yield "FLUSHALL", valkey.flushall(), py.dbsize(target_nodes=py.PRIMARIES), distinct(py.flushdb())


def events(clients):
    clients.glide.config_set({"notify-keyspace-events": "KEA"})
    subscribers = [clients.at(port).pubsub() for port in clients.masters()]
    for subscriber in subscribers:
        subscriber.subscribe("__keyevent@0__:expired", "end")
        skip_confirmations(subscriber, 2)
    for key in KEYS:
        clients.py.set(key, 1, px=1)

    expired = []

    def have_all_expired():
        for subscriber in subscribers:
            while message := subscriber.get_message():
                expired.append(message["data"])
        return len(set(expired)) == len(KEYS)

    until("the keys expire", have_all_expired)

    # A duplicate would arrive before this last message.
    clients.py.publish("end", "end")
    for subscriber in subscribers:
        while (data := subscriber.get_message(timeout=30)["data"]) != b"end":
            expired.append(data)
    yield "keyspace events", sorted(expired)

    for subscriber in subscribers:
        subscriber.close()


def subscriptions(clients):
    py, valkey = clients.py, clients.glide
    subscriber = clients.at(clients.masters()[0]).pubsub()
    sharded = py.pubsub()
    subscriber.subscribe("news")
    subscriber.psubscribe("weather.*")
    sharded.ssubscribe("orders")
    skip_confirmations(subscriber, 2)
    until("the sharded subscription", lambda: valkey.pubsub_shardchannels())

    yield (
        "PUBSUB NUMSUB",
        valkey.pubsub_numsub(["news"]),
        sum(count for _, count in clients.everywhere("PUBSUB", "NUMSUB", "news")),
    )
    yield (
        "PUBSUB",
        valkey.pubsub_numpat(),
        valkey.pubsub_channels("n*"),
        py.pubsub_numpat(target_nodes=py.ALL_NODES),
    )
    yield "PUBSUB SHARDNUMSUB", valkey.pubsub_shardnumsub(["orders"]), valkey.pubsub_shardchannels()

    yield "SPUBLISH", py.spublish("orders", "a")
    yield "PUBLISH", sum(clients.everywhere("PUBLISH", "weather.now", "sun"))
    yield "messages", [subscriber.get_message(timeout=30)["data"] for _ in clients.ports]
    yield "INFO stats", sum(clients.at(port).info("stats")["pubsub_patterns"] for port in clients.ports)

    subscriber.close()
    sharded.close()
    until("they have left", lambda: not valkey.pubsub_channels("n*") and not valkey.pubsub_shardchannels())


def activity(clients):
    py, valkey = clients.py, clients.glide
    named = clients.at(clients.masters()[0])
    named.client_setname("named")
    lists = py.client_list(target_nodes=py.ALL_NODES).values()
    yield "CLIENT LIST", [client["name"] for listed in lists for client in listed].count("named")
    yield "CLIENT KILL", sum(clients.everywhere("CLIENT", "KILL", "ID", named.client_id()))
    yield "run_id", len({clients.at(port).info("server")["run_id"] for port in clients.ports})

    yield "CONFIG", valkey.config_set({"slowlog-log-slower-than": "0"}), valkey.config_resetstat()
    valkey.custom_command(["SLOWLOG", "RESET"])
    for key in KEYS:
        py.strlen(key)
    entries = valkey.custom_command(["SLOWLOG", "GET", "128"])
    yield "SLOWLOG GET", [entry[3][0] for entry in entries].count(b"STRLEN")

    counts = [clients.at(port).info("commandstats").get("cmdstat_strlen", {}) for port in clients.ports]
    yield "INFO commandstats", sum(count.get("calls", 0) for count in counts)

    yield "CONFIG SET", distinct(py.config_set("slowlog-log-slower-than", -1))
    yield (
        "SLOWLOG LEN",
        valkey.custom_command(["SLOWLOG", "RESET"]),
        valkey.custom_command(["SLOWLOG", "LEN"]),
    )

    yield "PING", valkey.ping(), distinct(py.ping())
    yield (
        "MEMORY",
        valkey.custom_command(["MEMORY", "PURGE"]),
        len(valkey.custom_command(["MEMORY", "STATS"])),
    )


def scripts(clients):
    py, valkey = clients.py, clients.glide
    sha = py.script_load(SCRIPT)
    yield (
        "SCRIPT LOAD",
        sha,
        valkey.custom_command(["SCRIPT", "LOAD", SCRIPT]),
        [py.evalsha(sha, 1, key) for key in KEYS],
    )
    yield "SCRIPT EXISTS", py.script_exists(sha, "0" * 40), valkey.script_exists([sha, "0" * 40])
    yield "SCRIPT FLUSH", valkey.script_flush(), py.script_exists(sha), valkey.script_exists([sha])
    yield "SCRIPT KILL", attempt(valkey.script_kill), attempt(valkey.function_kill)


def functions(clients):
    for name, client in (("redis-py", clients.py), ("glide", clients.glide)):
        yield f"FUNCTION LOAD, {name}", twice(client.function_load, LIBRARY)
        yield f"FCALL, {name}", [attempt(lambda: clients.py.fcall("first", 1, key)) for key in KEYS]

        dump = clients.at(clients.masters()[0]).function_dump()
        yield f"FUNCTION DELETE, {name}", twice(client.function_delete, "lib")
        yield f"FUNCTION RESTORE, {name}", twice(client.function_restore, dump)
        yield f"FUNCTION LOAD REPLACE, {name}", twice(client.function_load, LIBRARY + " ", True)
        yield f"FUNCTION FLUSH, {name}", twice(client.function_flush)


def users(clients):
    def command(*args):
        return attempt(lambda: clients.glide.custom_command(args))

    yield "ACL", command("ACL", "SETUSER", "ann", "on"), [command("ACL", "DELUSER", "ann") for _ in range(2)]
    yield (
        "ACL at each node",
        clients.everywhere("ACL", "SETUSER", "ann"),
        clients.everywhere("ACL", "DELUSER", "ann"),
    )


def routing_policies(port):
    """The flags and tips by which clients route commands."""
    connection = redis.Connection(port=port, protocol=2)
    connection.send_command("COMMAND")
    commands = connection.read_response()
    subcommands = [subcommand for command in commands for subcommand in command[9]]

    routing_flags = (b"write", b"readonly", b"pubsub", b"movablekeys")
    policies = {}
    for command in commands + subcommands:
        name, flags, tips = command[0], command[2], command[7]
        policies[name] = sorted(hint for hint in flags + tips if b"_policy:" in hint or hint in routing_flags)
    return policies


def attempt(call):
    try:
        return call()
    except ERRORS:
        return "error"


def distinct(replies):
    """redis-py returns the reply of each node."""
    return {repr(reply) for reply in replies.values()} if isinstance(replies, dict) else replies


def twice(call, *args):
    return [distinct(attempt(lambda: call(*args))) for _ in range(2)]


def skip_confirmations(subscriber, count):
    for _ in range(count):
        subscriber.get_message(timeout=30)
