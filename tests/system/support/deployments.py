"""SageDB and Redis in the three modes in which clients reach them: `haproxy`, `sentinel` and `cluster`.

A deployment has the `addresses` for its clients. Its `leader(turn)` is the machine that fails next.
"""

import signal

from support.nodes import Endpoint, Loopback
from support.processes import free_ports, run, until

MACHINES = 3
# Redis's defaults are 30 s for Sentinel and 15 s for Redis Cluster. This is closer to a SageDB election.
DETECTION_MILLIS = 2000
ONLY_THE_MASTER = r"""option tcp-check
  tcp-check send "INFO replication\r\n"
  tcp-check expect string role:master"""


class SageDeployment:
    def __init__(self, cluster, mode):
        self.cluster = cluster
        self.mode = mode
        match mode:
            case "haproxy":
                cluster.start()
                self.addresses = [cluster.start_haproxy().address]
            case "sentinel":
                cluster.enable_sentinel_ports()
                cluster.start()
                self.addresses = cluster.sentinels()
            case "cluster":
                cluster.enable_cluster_ports()
                cluster.start("--shards", 3)
                self.addresses = cluster.cluster_seeds()

    def leader(self, turn):
        if self.mode == "sentinel":
            return self.cluster.primary()
        if self.mode == "cluster":
            return self.cluster.leader(0)

        # These clients don't follow the leader. To hit each connection, each node takes a turn.
        node = self.cluster.nodes[turn]
        node.sage("member", "lead", node.url)
        return node

    def until_ready(self):
        self.cluster.until_ready()

    def read_list(self, key):
        return self.cluster.nodes[0].redis("lrange", key, 0, -1).split()


class RedisDeployment:
    """Laid out as SageDB is: a Sentinel fails together with its server. HAProxy follows the master."""

    def __init__(self, cluster, mode):
        self.mode = mode
        count = 3 * MACHINES if mode == "cluster" else MACHINES
        self.machines = [RedisMachine(cluster) for _ in range(count)]
        for machine in self.machines:
            machine.configure(mode, master=self.machines[0])
            machine.start()
            until("Redis serves", lambda: machine.redis("ping") == "PONG")

        match mode:
            case "haproxy":
                self.addresses = [cluster.start_haproxy(self.machines, ONLY_THE_MASTER).address]
            case "sentinel":
                self.addresses = [machine.sentinel.address for machine in self.machines]
            case "cluster":
                addresses = [machine.address for machine in self.machines]
                run("redis-cli", "--cluster", "create", *addresses, "--cluster-replicas", 2, "--cluster-yes")
                self.addresses = addresses[:MACHINES]
        self.until_ready()

    def leader(self, turn):
        masters = self.masters()
        return masters[turn % len(masters)]

    def masters(self):
        return [machine for machine in self.machines if machine.redis("role").startswith("master")]

    def until_ready(self):
        shards = 3 if self.mode == "cluster" else 1
        until("each shard has one master", lambda: len(self.masters()) == shards)
        for machine in self.machines:
            until("the replica is in sync", lambda: "link_status:down" not in machine.redis("info"))
            if self.mode != "cluster":
                question = ["sentinel", "ckquorum", "mymaster"]
                until("the Sentinels have met", lambda: machine.sentinel.redis(*question).startswith("OK 3"))

    def read_list(self, key):
        return self.masters()[0].redis("-c", "lrange", key, 0, -1).split()


class RedisMachine(Endpoint):
    """A durable Redis, and perhaps a Sentinel, with the faults of a `Node`."""

    def __init__(self, cluster):
        super().__init__(cluster, Loopback, free_ports())
        self.name = f"redis-{self.port}"
        self.sentinel = Endpoint(cluster, Loopback, self.port + 1)
        self.data = cluster.directory / self.name
        self.data.mkdir()
        self.running = []

    def configure(self, mode, master):
        server = ["appendonly yes", "appendfsync always", "repl-diskless-sync-delay 0"]
        if mode == "cluster":
            server += ["cluster-enabled yes", f"cluster-port {self.port + 2}"]
            server += [f"cluster-node-timeout {DETECTION_MILLIS}"]
        if mode != "cluster" and master is not self:
            server += [f"replicaof 127.0.0.1 {master.port}"]
        self.write_config("redis-server", self.port, server)

        if mode != "cluster":
            sentinel = [
                f"sentinel monitor mymaster 127.0.0.1 {master.port} 2",
                f"sentinel down-after-milliseconds mymaster {DETECTION_MILLIS}",
                f"sentinel failover-timeout mymaster {2 * DETECTION_MILLIS}",
            ]
            self.write_config("redis-sentinel", self.sentinel.port, sentinel)

    def write_config(self, program, port, lines):
        (self.data / f"{program}.conf").write_text("\n".join(["bind 127.0.0.1", f"port {port}", *lines]))

    def start(self):
        spawn = self.cluster.processes.spawn
        files = self.data.glob("redis-*.conf")
        self.running = [spawn(self.name, file.stem, file, cwd=self.data) for file in files]

    def stop(self):
        for process in self.running:
            process.stop()

    def kill(self):
        for process in self.running:
            process.kill()

    def freeze(self):
        for process in self.running:
            process.send_signal(signal.SIGSTOP)

    def thaw(self):
        for process in self.running:
            process.send_signal(signal.SIGCONT)
