"""Clusters of `sage` processes on this machine. For example:

    cluster.enable_tls()
    cluster.enable_users()
    first, second, third = cluster.start("--shards", 3)
    balancer = cluster.start_haproxy()

A client then needs `balancer.redis_url` and `cluster.ca_file`.
"""

import contextlib
import http.client
import json
import os
import shutil
import signal
import socket
import ssl
from pathlib import Path

from support.processes import PORTS_PER_BLOCK, TARGET, TIMEOUT, free_ports, until
from support.resp import Connection

SAGE = Path(os.environ.get("SAGE_BIN", TARGET / "release/sage")).resolve()
ADMIN = "ann"


class Loopback:
    """The default host of a node. `network.Host` is the other kind."""

    name = ip = "127.0.0.1"
    inside = contextlib.nullcontext


class Cluster:
    """The nodes of one test. Call the `enable_` methods before the first node starts."""

    def __init__(self, processes):
        self.processes = processes
        self.directory = processes.directory
        self.nodes = []
        self.ca_file = None
        self.password = None
        self.has_cluster_ports = False
        self.has_sentinel_ports = False

    def enable_tls(self, hosts=(Loopback.name,)):
        self.sage("cert", "new", "certs", "--hosts", ",".join(hosts))
        self.ca_file = self.directory / "certs/ca.pem"

    def enable_users(self):
        """Requires a login. The first user is `ADMIN`, with `self.password`."""
        self.password = self.sage("user", "add", ADMIN, "--all", "--admin", "--users", "users.acl").strip()

    def enable_cluster_ports(self):
        self.has_cluster_ports = True

    def enable_sentinel_ports(self):
        self.has_sentinel_ports = True

    def start(self, *flags, count=3):
        """Like `launch`, but waits until the new nodes are ready."""
        nodes = self.launch(*flags, count=count)
        for node in nodes:
            node.until_ready()
        return nodes

    def launch(self, *flags, count=3):
        """Starts nodes that replicate the same shards."""
        nodes = [self.new_node(port=port) for port in sorted(free_ports() for _ in range(count))]
        for node in nodes:
            node.join(nodes, *flags)
        return nodes

    def new_node(self, host=Loopback, port=None):
        """A node that does not run until its `join` or `start`."""
        node = Node(self, host, port or free_ports())
        self.nodes.append(node)
        return node

    def start_dev(self, *flags):
        """Starts `sage dev`, a whole cluster in one process."""
        node = self.new_node()
        node.start("dev", "--port", node.port, "--data", node.data, *flags)
        node.until_ready()
        return node

    def start_haproxy(self, nodes=None, health_check="option httpchk GET /health"):
        """Returns an endpoint that spreads connections over `nodes`, by default over all."""
        nodes = nodes or self.nodes
        balancer = Endpoint(self, Loopback, free_ports())

        # A frozen node still accepts connections, so only a request shows its health.
        config = Path(__file__).with_name("haproxy.cfg").read_text()
        if len(nodes) > 1:
            tls = f"check-ssl ca-file {self.ca_file}" if self.ca_file else ""
            config += f"  {health_check}\n  default-server check inter 1s {tls}\n"
        for node in nodes:
            config += f"  server {node.name} {node.address}\n"
        file = self.directory / f"haproxy-{balancer.port}.cfg"
        file.write_text(config)

        env = self.processes.env | {"PORT": str(balancer.port)}
        self.processes.spawn(file.stem, "haproxy", "-db", "-f", file, env=env)
        until("HAProxy forwards", lambda: balancer.redis("ping") == "PONG")
        return balancer

    def add_application_user(self, endpoint):
        """Adds a user who is no administrator, and returns that user's URL of `endpoint`."""
        token = endpoint.sage("user", "add", "app", "--all", "--write").strip()
        for node in self.nodes:
            until(f"{node.name} knows the user", lambda: node.redis("auth", "app", token) == "OK")
        return endpoint.redis_url.replace(f"{ADMIN}:{self.password}", f"app:{token}")

    def sage(self, *args):
        """Runs a command that needs no particular node."""
        return self.processes.run(SAGE, *args)

    def until_ready(self):
        until("all nodes are ready", lambda: all(node.get("/ready") for node in self.nodes))

    def sentinels(self):
        return [node.sentinel.address for node in self.nodes]

    def cluster_seeds(self):
        """The addresses for Redis Cluster clients."""
        return [node.cluster_endpoint().address for node in self.nodes]

    def primary(self):
        """Waits until all Sentinel ports name the same primary, and returns it."""

        def agreed():
            question = ["sentinel", "get-master-addr-by-name", "mymaster"]
            named = {node.sentinel.redis(*question).replace("\n", ":") for node in self.nodes}
            return next((node for node in self.nodes if named == {node.address}), None)

        return until("all nodes name one primary", agreed)

    def leader(self, group):
        """The node that leads the group with this index in `/cluster`."""
        url = until(
            "the group has a leader", lambda: self.nodes[0].get("/cluster")["groups"][group]["leader"]
        )
        return next(node for node in self.nodes if url.startswith(node.url + "/"))


class Endpoint:
    """A port of a node or of a load balancer. Requests use the cluster's TLS and administrator."""

    def __init__(self, cluster, host, port):
        self.cluster = cluster
        self.host = host
        self.port = port
        self.address = f"{host.name}:{port}"

        secure = "s" if cluster.ca_file else ""
        login = f"{ADMIN}:{cluster.password}@" if cluster.password else ""
        self.url = f"http{secure}://{self.address}"
        self.redis_url = f"redis{secure}://{login}{self.address}"

    def open_socket(self, timeout):
        """Connects from the endpoint's own host, which needs no DNS."""
        with self.host.inside():
            plain = socket.create_connection((self.host.ip, self.port), timeout)
        plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if not self.cluster.ca_file:
            return plain

        tls = ssl.create_default_context(cafile=self.cluster.ca_file)
        return tls.wrap_socket(plain, server_hostname=self.host.name)

    def connect(self, timeout=60):
        connection = Connection(self.open_socket(timeout))
        if self.cluster.password:
            connection.call("AUTH", ADMIN, self.cluster.password)
        return connection

    def request(self, method, path, body=None):
        headers = {"content-type": "text/plain"} if body else {}
        if self.cluster.password:
            headers["authorization"] = f"Bearer {self.cluster.password}"

        with contextlib.closing(http.client.HTTPConnection(self.address)) as connection:
            connection.sock = self.open_socket(30)
            connection.request(method, path, body, headers)
            response = connection.getresponse()
            content = response.read()

        if response.status >= 300:
            raise OSError(f"{self.url}{path}: {response.status} {content}")
        return content

    def get(self, path):
        return json.loads(self.request("GET", path))

    def redis(self, *args):
        """What redis-cli prints, which may be an error reply."""
        tls = ["--cacert", self.cluster.ca_file] if self.cluster.ca_file else []
        with self.host.inside():
            return self.cluster.processes.run(
                "redis-cli", "-u", self.redis_url, *tls, *args, timeout=TIMEOUT
            ).strip()

    def sage(self, *args, **options):
        env = self.cluster.processes.env | {"SAGE_URL": self.url}
        if self.cluster.ca_file:
            env["SAGE_TLS_CA"] = str(self.cluster.ca_file)
        if self.cluster.password:
            env["SAGE_TOKEN"] = self.cluster.password

        with self.host.inside():
            return self.cluster.processes.run(SAGE, *args, env=env, **options)


class Node(Endpoint):
    """A node that keeps its ports, its data and its log through restarts."""

    def __init__(self, cluster, host, port):
        super().__init__(cluster, host, port)
        self.name = f"node-{port if host is Loopback else host.name}"
        self.data = cluster.directory / self.name
        self.program = SAGE
        self.args = None
        self.process = None
        self.sentinel = Endpoint(cluster, host, port + PORTS_PER_BLOCK - 1)

    def __repr__(self):
        return self.name

    def cluster_endpoint(self, shard=0):
        return Endpoint(self.cluster, self.host, self.port + 1 + shard)

    def join(self, members, *flags):
        """Starts the node with `members` as its `--join`."""
        args = ["--join", ",".join(member.address for member in members)]
        args += ["--advertise", self.address, "--data", self.data]

        if self.cluster.ca_file:
            own = f"certs/{self.host.name}"
            args += ["--tls-ca", self.cluster.ca_file, "--tls-cert", f"{own}.pem", "--tls-key", f"{own}.key"]
        if self.cluster.password:
            args += ["--users", "users.acl"]
        if self.cluster.has_cluster_ports:
            args += ["--redis-cluster-port", self.cluster_endpoint().port]
        if self.cluster.has_sentinel_ports:
            args += ["--sentinel-port", self.sentinel.port]

        self.start("node", *args, *flags)

    def start(self, *args):
        """Runs `sage` with `args`, by default with those of the last start."""
        self.args = args or self.args
        with self.host.inside():
            self.process = self.cluster.processes.spawn(self.name, self.program, *self.args)

    def stop(self):
        self.process.stop()

    def kill(self):
        self.process.kill()

    def destroy(self):
        """Kills the node for good, and deletes its data."""
        self.kill()
        shutil.rmtree(self.data)
        self.cluster.nodes.remove(self)

    def freeze(self):
        self.process.send_signal(signal.SIGSTOP)

    def thaw(self):
        self.process.send_signal(signal.SIGCONT)

    def until_ready(self):
        def is_ready():
            assert self.process.poll() is None, self.process.tail()
            return self.get("/ready")

        until(f"{self.name} is ready", is_ready)

    def until_ring_has(self, groups, seconds=TIMEOUT):
        def is_done():
            ring = self.get("/ring")
            return ring["done"] and len(ring["groups"]) == groups

        until(f"the ring has {groups} groups", is_done, seconds)
