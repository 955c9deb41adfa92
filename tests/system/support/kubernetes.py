"""As much of Kubernetes as the Helm chart needs: an API server, and pods as processes.

Each pod has a loopback address, and a user id without a name. A private /etc/hosts resolves the names of
the pods, so the generated certificate is verified as in a cluster. Only the main port and mount paths
are rewritten.
"""

import base64
import http.client
import http.server
import json
import os
import re
import socket
import ssl
from pathlib import Path

from support import namespaces
from support.nodes import SAGE
from support.processes import run, until

SERVICE = "sage.shop.svc"
ARBITRARY_USER = ["unshare", "--map-user=1000680000", "--map-group=0"]


def start_pods(processes, items, port, ipv6=False):
    """Runs the StatefulSet among the manifests `items`, and waits until its pods are ready."""
    hosts = processes.directory / "hosts"
    hosts.write_text("127.0.0.1 localhost\n")
    namespaces.replace_file("/etc/hosts", hosts)
    run("ip", "link", "set", "lo", "up")

    pods = []
    for ordinal in range(items["StatefulSet/sage"]["spec"]["replicas"]):
        pod = Pod(processes, items, ordinal, port, ipv6)
        if ipv6:
            run("ip", "address", "add", pod.address, "dev", "lo", "nodad")
        with hosts.open("a") as file:
            print(pod.address, pod.host, file=file)

        # A pod is live even without a majority.
        pod.start()
        pod.until_passes("livenessProbe")
        pods.append(pod)

    for pod in pods:
        pod.until_passes("readinessProbe")
    return pods


class Pod:
    """Does the work of the kubelet: mounts volumes, expands variables, and starts the container."""

    def __init__(self, processes, items, ordinal, port, ipv6):
        self.processes = processes
        self.items = items
        self.port = port

        stateful_set = items["StatefulSet/sage"]["spec"]
        self.name = f"sage-{ordinal}"
        self.host = f"{self.name}.{stateful_set['serviceName']}.shop.svc"
        self.address = f"fd00::{ordinal + 2}" if ipv6 else f"127.0.0.{ordinal + 2}"
        # Kubernetes before 1.35 gives pods no zone. The pods on IPv4 stand for that case.
        self.zone = f"zone-{ordinal}" if ipv6 else ""

        spec = stateful_set["template"]["spec"]
        [self.container] = spec["containers"]
        claims = [claim["metadata"] for claim in stateful_set["volumeClaimTemplates"]]
        volumes = {volume["name"]: self.provision(volume) for volume in spec["volumes"] + claims}
        self.mounts = {mount["mountPath"]: volumes[mount["name"]] for mount in self.container["volumeMounts"]}

        # A single pod listens where the chart says.
        self.env = {"PATH": os.environ["PATH"]}
        if stateful_set["replicas"] > 1:
            self.env["SAGE_LISTEN"] = self.address

        fields = {"metadata.name": self.name, "metadata.labels['topology.kubernetes.io/zone']": self.zone}
        for variable in self.container["env"]:
            value = variable.get("value") or fields[variable["valueFrom"]["fieldRef"]["fieldPath"]]
            self.env[variable["name"]] = self.expand(value)

    def start(self):
        args = map(self.expand, self.container["command"][1:] + self.container["args"])
        self.process = self.processes.spawn(self.name, *ARBITRARY_USER, SAGE, *args, env=self.env)

    def provision(self, volume):
        owner = "shared" if "persistentVolumeClaim" in volume else self.name
        directory = self.processes.directory / owner / volume["name"]
        directory.mkdir(parents=True, exist_ok=True)

        if source := volume.get("secret"):
            for key in self.items[f"Secret/{source['secretName']}"]["data"]:
                (directory / key).write_text(self.secret(source["secretName"], key))
                (directory / key).chmod(source["defaultMode"])
        return directory

    def secret(self, name, key):
        return base64.b64decode(self.items[f"Secret/{name}"]["data"][key]).decode()

    def expand(self, text):
        """Replaces variables, the main port, and absolute paths."""
        text = re.sub(r"\$\((\w+)\)", lambda match: self.env[match[1]], text)
        text = text.replace(":4000", f":{self.port}")
        return re.sub(r"(?:^|(?<==))/.*", lambda match: self.mounted(match[0]), text)

    def mounted(self, path):
        for mount, directory in self.mounts.items():
            if Path(path).is_relative_to(mount):
                return f"{directory}{path.removeprefix(mount)}"
        raise AssertionError(f"{path} is on no volume")

    def exec(self, *args):
        return run(*ARBITRARY_USER, SAGE, *map(self.expand, args), env=self.env)

    def connect(self, port, tls, name=None):
        assert self.process.poll() is None, self.process.tail()
        connection = socket.create_connection((self.address, port), timeout=20)
        return tls.wrap_socket(connection, server_hostname=name) if tls else connection

    def status(self, endpoint, tls, name=None, token=None):
        """Requests the endpoint of a probe or of a ServiceMonitor."""
        assert {"name": endpoint["port"], "containerPort": 4000} in self.container["ports"]

        client = http.client.HTTPConnection(self.address, self.port)
        client.sock = self.connect(self.port, tls if endpoint["scheme"].lower() == "https" else None, name)
        client.request("GET", endpoint["path"], headers={"authorization": f"Bearer {token}"} if token else {})
        return client.getresponse().status

    def until_passes(self, probe):
        endpoint = self.container[probe]["httpGet"]
        # The kubelet verifies no certificate.
        tls = ssl._create_unverified_context()
        until(f"{probe} of {self.name}", lambda: self.status(endpoint, tls) == 200, 30)

    def redis(self, port, tls, *commands, name=SERVICE):
        """The first line of the last reply."""
        with self.connect(port, tls, name) as connection, connection.makefile() as replies:
            for command in commands:
                connection.sendall(f"{command}\r\n".encode())
                reply = replies.readline().strip()
            return reply


class ApiServer(http.server.ThreadingHTTPServer):
    """Serves the manifests `items` to Helm's `lookup`."""

    def __init__(self, items):
        super().__init__(("127.0.0.1", 0), ApiHandler)
        self.paths = {
            "/version": {"major": "1", "minor": "35", "gitVersion": "v1.35.0"},
            "/api": {"versions": ["v1"]},
            "/apis": {
                "groups": [
                    {"name": name, "versions": [{"groupVersion": f"{name}/v1", "version": "v1"}]}
                    for name in ("apps", "policy")
                ]
            },
        }

        for item in items.values():
            self.store(item)

    def store(self, item):
        version = item["apiVersion"]
        plural = item["kind"].lower() + "s"
        group = "/api/v1" if version == "v1" else f"/apis/{version}"

        resources = self.paths.setdefault(group, {"groupVersion": version, "resources": []})["resources"]
        resources.append({"name": plural, "kind": item["kind"], "namespaced": True})
        self.paths[f"{group}/namespaces/shop/{plural}/{item['metadata']['name']}"] = item


class ApiHandler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        body = self.server.paths.get(self.path.partition("?")[0])
        self.send_response_only(200 if body else 404)
        self.send_header("content-type", "application/json")
        self.end_headers()
        self.wfile.write(json.dumps(body).encode())
