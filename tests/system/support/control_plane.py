"""The real control plane of Kubernetes, without machines. A test plays the kubelet."""

import json
import secrets
import ssl
import urllib.request

from support.processes import free_ports, until


class ControlPlane:
    """etcd, the API server and the StatefulSet controller. Helm finds them through `processes.env`."""

    def __init__(self, processes):
        port = free_ports()
        self.url = f"https://127.0.0.1:{port}"
        self.token = secrets.token_hex()
        etcd, etcd_peer = f"http://127.0.0.1:{port + 1}", f"http://127.0.0.1:{port + 2}"

        (processes.directory / "tokens.csv").write_text(f"{self.token},admin,1,system:masters\n")
        processes.run("openssl", "genrsa", "-out", "accounts.key", "2048")
        cluster = {"server": self.url, "insecure-skip-tls-verify": True}
        config = {
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "test", "user": {"token": self.token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "current-context": "test",
        }
        (processes.directory / "kubeconfig").write_text(json.dumps(config))
        processes.env |= {"KUBECONFIG": "kubeconfig", "KUBECACHEDIR": "cache"}

        processes.spawn(
            "etcd",
            "etcd",
            "--unsafe-no-fsync",
            f"--listen-client-urls={etcd}",
            f"--advertise-client-urls={etcd}",
            f"--listen-peer-urls={etcd_peer}",
        )
        processes.spawn(
            "apiserver",
            "kube-apiserver",
            f"--etcd-servers={etcd}",
            "--bind-address=127.0.0.1",
            "--advertise-address=127.0.0.1",
            "--endpoint-reconciler-type=none",
            f"--secure-port={port}",
            "--cert-dir=certs",
            "--token-auth-file=tokens.csv",
            "--authorization-mode=RBAC",
            "--service-cluster-ip-range=10.0.0.0/24",
            "--service-account-issuer=test",
            "--service-account-key-file=accounts.key",
            "--service-account-signing-key-file=accounts.key",
        )
        until("the API server is ready", lambda: self.request("GET", "/api/v1/namespaces/default"))
        processes.spawn(
            "controllers",
            "kube-controller-manager",
            "--kubeconfig=kubeconfig",
            "--controllers=statefulset,serviceaccount",
            "--leader-elect=false",
            "--secure-port=0",
        )

    def request(self, method, path, patch=None):
        """Returns the object in the response. Raises an `OSError` if the status is an error."""
        headers = {"authorization": f"Bearer {self.token}", "content-type": "application/merge-patch+json"}
        body = patch and json.dumps(patch).encode()
        request = urllib.request.Request(self.url + path, body, headers, method=method)

        tls = urllib.request.HTTPSHandler(context=ssl._create_unverified_context())
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), tls)
        with opener.open(request, timeout=20) as response:
            return json.load(response)
