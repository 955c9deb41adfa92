"""The Helm chart, without Kubernetes: its manifests are valid, and its pods work as processes."""

import base64
import json
import os
import re
import shutil
import ssl
import threading
import tomllib

import pytest
import yaml

from support.kubernetes import ApiServer, start_pods
from support.nodes import SAGE
from support.processes import ROOT, CommandError, free_ports, run, until
from support.programs import PYTHON_BIN

pytestmark = pytest.mark.quick

CHART = ROOT / "deploy/helm"
EXISTING = "tls.existingSecret=my-tls,users.existingSecret=my-users"
VALID = [
    "",
    "insecure=true,replicas=1,spread.hosts=false,spread.zones=false,serviceMonitor.enabled=true",
    "shards=3,clusterPort=7000,archive.existingClaim=backups,"
    "serviceMonitor.enabled=true,serviceMonitor.labels.team=a",
    f"{EXISTING},replicas=5,archive.url=s3://b/p,archive.credentialsSecret=aws,"
    "archive.keySecret=key,storage.className=ssd,"
    "extraArgs={--threads=2},extraEnv[0].name=A,extraEnv[0].value=b,"
    "tolerations[0].key=db,imagePullSecrets[0].name=r",
]
# Each is valid alone, and shows in the manifests.
OPTIONS = {
    "nameOverride=marker": "app.kubernetes.io/name: marker",
    "fullnameOverride=marker": "serviceName: marker-nodes",
    "image.pullPolicy=Never": "imagePullPolicy: Never",
    "imagePullSecrets={marker}": "name: marker",
    "commonLabels.team=marker": "team: marker",
    "podLabels.team=marker": "team: marker",
    "workloadAnnotations.team=marker": "team: marker",
    "priorityClassName=marker": "priorityClassName: marker",
    "service.type=NodePort,service.nodePort=30400": "nodePort: 30400",
    "service.type=LoadBalancer,service.loadBalancerClass=marker,"
    "service.loadBalancerSourceRanges={10.0.0.0/8}": "10.0.0.0/8",
    "service.annotations.team=marker": "team: marker",
    "external.domain=example.com,external.annotations.team=marker,clusterPort=7000": "-2.example.com",
    "external.domain=example.com": "--sentinel-port=26379",
    "sentinelPort=26380": "--sentinel-port=26380",
    "tls.publicSecret=marker": "secretName: marker",
    "networkPolicy.ingress[0].from[0].podSelector.matchLabels.app=marker,"
    "networkPolicy.labels.team=a": "app: marker",
    "networkPolicy.egress[0].ports[0].port=443": "port: 53",
    "podSecurityContext.runAsUser=4711": "runAsUser: 4711",
    "securityContext.runAsUser=4711": "runAsUser: 4711",
    "startupProbe.enabled=true,startupProbe.failureThreshold=4711": "failureThreshold: 4711",
    "livenessProbe.customProbe.tcpSocket.port=4711": "port: 4711",
    "readinessProbe.timeoutSeconds=4711": "timeoutSeconds: 4711",
    "affinity.podAffinity.requiredDuringSchedulingIgnoredDuringExecution[0]"
    ".topologyKey=marker": "topologyKey: marker",
    "topologySpreadConstraints[0].topologyKey=marker,topologySpreadConstraints[0].maxSkew=1,"
    "topologySpreadConstraints[0].whenUnsatisfiable=ScheduleAnyway": "topologyKey: marker",
    "extraVolumes[0].name=x,extraVolumes[0].configMap.name=x,"
    "extraVolumeMounts[0].name=x,extraVolumeMounts[0].mountPath=/marker": "/marker",
}
OPENSHIFT = ",".join(f"podSecurityContext.{field}=null" for field in ("runAsUser", "runAsGroup", "fsGroup"))
INVALID = {
    "service.nodePort=30400": "needs another service.type",
    "livenessProbe.period=1": "not allowed",
    "replicas=2": "must be one of",
    "replicaCount=3": "not allowed",
    "archive.url=/data/archive": "match pattern",
    "archive.url=s3://b,archive.existingClaim=c": "only one of",
    "archive.keySecret=key": "no destination",
    "clusterPort=3999,shards=2": "ports 3999 to 4000",
    "sentinelPort=7001,clusterPort=7000,shards=2": "nor a cluster port",
    "insecure=true,tls.existingSecret=t": "disables TLS",
    "resources.limits=null": "set resources.limits.memory",
    "extraArgs={--insecure}": "manages --insecure",
}


def test_the_chart_has_the_version_of_the_program():
    version = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]["version"]
    chart = yaml.safe_load((CHART / "Chart.yaml").read_text())
    assert chart["appVersion"] == chart["version"] == version, f"set both versions in Chart.yaml to {version}"


def test_the_manifests_are_valid():
    for values in VALID + [",".join(OPTIONS)]:
        run("helm", "lint", "--strict", CHART, "--set", values)

    options = {values: render(values) for values in OPTIONS}
    for values, expected in OPTIONS.items():
        assert expected in yaml.safe_dump(options[values]), values

    validate([*map(render, VALID), *options.values()])


@pytest.mark.parametrize("values", INVALID)
def test_invalid_values_are_refused(values):
    with pytest.raises(CommandError, match=re.escape(INVALID[values])):
        render(values)


def test_the_chart_works_as_a_subchart(tmp_path):
    parent = tmp_path / "parent"
    shutil.copytree(CHART, parent / "charts/sagedb")
    (parent / "templates").mkdir()
    dependency = {"name": "sagedb", "version": "*", "condition": "sagedb.enabled"}
    (parent / "Chart.yaml").write_text(
        yaml.safe_dump({"apiVersion": "v2", "name": "shop", "version": "1.0.0", "dependencies": [dependency]})
    )

    values = "sagedb.enabled=true,global.imagePullSecrets={registry}," + OPENSHIFT.replace(
        "podS", "sagedb.podS"
    )
    run("helm", "lint", "--strict", parent, "--set", values)
    items = render(values, chart=parent)
    validate([items])

    pod = items["StatefulSet/sage"]["spec"]["template"]["spec"]
    assert pod["imagePullSecrets"] == [{"name": "registry"}]
    assert not {"runAsUser", "runAsGroup", "fsGroup"} & pod["securityContext"].keys()

    assert not render("sagedb.enabled=false", chart=parent)


def test_upgrades_keep_secrets_and_data(tmp_path, monkeypatch, request):
    installed = render("shards=2")
    server = ApiServer(installed)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    request.addfinalizer(server.shutdown)

    monkeypatch.setenv("KUBECACHEDIR", str(tmp_path))
    flags = ["--dry-run=server", "--is-upgrade", "--disable-openapi-validation"]
    flags += ["--kubeconfig=/dev/null", f"--kube-apiserver=http://127.0.0.1:{server.server_port}"]
    assert render("shards=2", *flags) == installed

    with pytest.raises(CommandError, match="cannot decrease"):
        render("shards=1", *flags)
    with pytest.raises(CommandError, match="no majority"):
        render("shards=2,replicas=1", *flags)


@pytest.mark.isolated
def test_a_secure_cluster_serves(processes):
    port = free_ports()
    items = render(
        f"shards=2,clusterPort={port + 1},archive.existingClaim=backups,archive.keySecret=key,"
        "serviceMonitor.enabled=true"
    )
    items["Secret/key"] = {"data": {"archive.key": base64.b64encode(os.urandom(32).hex().encode())}}

    pods = start_pods(processes, items, port)
    pod = pods[0]
    assert json.loads(pod.exec("put", "greeting", "hello", "-o", "json"))["quorum"] == 2

    tls = ssl.create_default_context(cadata=pod.secret("sage-tls", "ca.crt"))
    admin = f"AUTH admin {pod.secret('sage-users', 'admin-password')}"
    metrics = f"AUTH metrics {pod.secret('sage-users', 'metrics-password')}"
    assert pod.redis(port, tls, admin, "SET k v") == "+OK"
    assert pod.redis(port, tls, metrics, "GET k").startswith("-NOPERM")
    assert pod.redis(port, tls, "GET k").startswith("-NOAUTH")

    seed = next(each["port"] for each in items["Service/sage"]["spec"]["ports"] if each["name"] == "cluster")
    assert pod.redis(seed, tls, "GET k").startswith("-NOAUTH")
    until("-MOVED names the leader's cluster port", lambda: redirects_to_leader(pods, tls, admin), 30)

    monitor = items["ServiceMonitor/sage"]["spec"]
    assert (
        monitor["selector"]["matchLabels"].items()
        <= items["Service/sage-nodes"]["metadata"]["labels"].items()
    )
    assert len(monitor["endpoints"]) == 3
    for endpoint in monitor["endpoints"]:
        tls = ssl.create_default_context(cadata=pod.secret(**endpoint["tlsConfig"]["ca"]["secret"]))
        name = endpoint["tlsConfig"]["serverName"]
        token = pod.secret(**endpoint["authorization"]["credentials"])
        assert pod.status(endpoint, tls, name, token) == 200, endpoint
        assert pod.status(endpoint, tls, name) == 401, endpoint

    restore = [SAGE, "restore", pod.mounted("/archive"), "--to", "-"]
    until("the archive has the key", lambda: "greeting" in run(*restore, env=pod.env), 30)


@pytest.mark.isolated
def test_outside_clients_reach_a_cluster_on_ipv6_only(processes, tmp_path):
    port = free_ports()
    items = render(
        f"{OPENSHIFT},clusterPort={port + 1},external.domain=example.com,tls.publicSecret=public,"
        "serviceMonitor.enabled=true"
    )

    run(SAGE, "cert", "new", tmp_path / "company", "--hosts", "sage", "--also", "*.example.com")
    certificate = base64.b64encode((tmp_path / "company/sage.pem").read_bytes())
    key = base64.b64encode((tmp_path / "company/sage.key").read_bytes())
    items["Secret/public"] = {"data": {"tls.crt": certificate, "tls.key": key}}

    pods = start_pods(processes, items, port, ipv6=True)
    assert json.loads(pods[0].exec("put", "k", "v", "-o", "json"))["quorum"] == 2

    tls = ssl.create_default_context(cafile=tmp_path / "company/ca.pem")
    admin = f"AUTH admin {pods[0].secret('sage-users', 'admin-password')}"

    def write(pod):
        return pod.redis(port + 1, tls, admin, "SET k v", name=f"{pod.name}.example.com")

    pods[0].exec("config", "set", "leader-zones", pods[2].zone)
    moved = f"-MOVED 7629 sage-2.example.com:{port + 1}"
    until(
        "the leader is in its zone, under its external name",
        lambda: [*map(write, pods)] == [moved, moved, "+OK"],
    )

    endpoint = items["ServiceMonitor/sage"]["spec"]["endpoints"][0]
    internal = ssl.create_default_context(cadata=pods[0].secret("sage-tls", "ca.crt"))
    token = pods[0].secret("sage-users", "metrics-password")
    assert pods[1].status(endpoint, internal, endpoint["tlsConfig"]["serverName"], token) == 200


@pytest.mark.isolated
def test_existing_secrets_are_used(processes):
    generated = render("")
    items = render(f"{EXISTING},replicas=1")
    assert not any(item["kind"] == "Secret" for item in items.values())

    items |= {f"Secret/my-{name}": generated[f"Secret/sage-{name}"] for name in ("tls", "users")}
    [pod] = start_pods(processes, items, free_ports(), ipv6=True)
    pod.exec("put", "k", "v")


@pytest.mark.isolated
def test_an_insecure_node_needs_no_login(processes):
    [pod] = start_pods(processes, render("insecure=true,replicas=1"), free_ports())
    pod.exec("put", "k", "v")
    assert pod.redis(pod.port, None, "EXISTS k") == ":1"


def render(values, *flags, chart=CHART):
    text = run("helm", "template", "sage", chart, "--namespace=shop", "--set", values, *flags)
    return {f"{item['kind']}/{item['metadata']['name']}": item for item in yaml.safe_load_all(text) if item}


def validate(releases):
    # The validator has no schemas of custom resources. It is slow, so it gets each item once.
    items = [item for release in releases for item in release.values() if item["kind"] != "ServiceMonitor"]
    documents = "---\n".join({yaml.safe_dump(item) for item in items})

    # An unknown kind gives only a warning.
    warnings = run(PYTHON_BIN / "kubernetes-validate", "--strict", "--quiet", "-", input=documents)
    assert not warnings


def redirects_to_leader(pods, tls, login):
    """Whether a cluster port redirects a write to one that accepts it."""
    replies = {}
    for pod in pods:
        for entry in pod.container["ports"][1:]:
            port = entry["containerPort"]
            replies[f"{pod.host}:{port}"] = pod.redis(port, tls, login, "SET k v")

    targets = [reply.split()[-1] for reply in replies.values() if reply.startswith("-MOVED")]
    return any(replies.get(target) == "+OK" for target in targets)
