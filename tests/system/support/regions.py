"""A cluster on hosts that are far apart, with TLS, users, host names and the default timeouts."""

import time
from datetime import UTC, datetime

from support.network import Network
from support.nodes import Cluster
from support.processes import until

HOSTS = ["m1", "m2", "m3", "m4", "m5", "m6"]
PORT = 4000
STABLE_SECONDS = 3


class Regions(Cluster):
    def __init__(self, processes):
        super().__init__(processes)
        self.network = Network(HOSTS, self.directory)
        self.enable_tls(HOSTS)
        self.enable_users()

    def node_on(self, host):
        return self.new_node(self.network.hosts[host], PORT)

    def launch_on(self, hosts, *flags, members=None):
        """Starts a node on each host. The nodes join `members`, by default each other."""
        nodes = [self.node_on(host) for host in hosts]
        for node in nodes:
            node.join(members or nodes, "--zone", f"zone-{node.host.name}", *flags)
        return nodes

    def start_apart(self, ms, *flags):
        """Three nodes form a cluster nearby, so that only one test depends on forming at a distance."""
        nodes = self.launch_on(HOSTS[:3], *flags)
        self.settle()
        self.network.set_distance(ms)
        return nodes

    def settle(self):
        """Waits until all nodes are ready and their leader is stable. Returns the leader and the others."""
        first_seen = {}

        def stable_leader():
            statuses = [node.get("/shards/shard-1/status") for node in self.nodes]
            (term, url), *other_views = {(status["term"], status["leader_url"]) for status in statuses}
            if other_views or not url or not all(node.get("/ready") for node in self.nodes):
                return None

            since = first_seen.setdefault(term, time.monotonic())
            return url if time.monotonic() - since >= STABLE_SECONDS else None

        url = until("all nodes are ready, with a stable leader", stable_leader, 60)
        leader = next(node for node in self.nodes if url.startswith(node.url))
        return leader, [node for node in self.nodes if node is not leader]

    def note(self, event):
        """Logs an event of the test, for `merge_logs`."""
        with (self.directory / "test.log").open("a") as log:
            print(f"{datetime.now(UTC):%Y-%m-%dT%H:%M:%S.%fZ} ==== {event}", file=log)

    def merge_logs(self):
        """Writes the lines of all logs to `timeline.txt`, ordered by time."""
        events = []
        for log in self.directory.glob("*.log"):
            timestamp = ""
            for line in log.read_text().splitlines():
                if line.partition(" ")[0].endswith("Z"):
                    timestamp, _, line = line.partition(" ")
                events.append((timestamp, log.stem, line))

        events.sort(key=lambda event: event[0])
        (self.directory / "timeline.txt").write_text("\n".join(" ".join(event) for event in events))
