"""Recovery from disasters. The archive is in an S3 server, behind a proxy that injects faults."""

import base64
import json
import os
import random
import ssl
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import UTC, datetime

import pytest

from support.bank import Bank
from support.nodes import Cluster
from support.processes import CommandError, Processes, run, until
from support.prometheus import Prometheus
from support.s3 import ACCESS_KEY, SECRET, Bucket, Proxy

pytestmark = pytest.mark.long(part="operations")

# `sage status` shows the age of the newest restore point only if the archive is healthy.
HEALTHY = "s old"
# For each fault, the warning of `sage status` and the alert.
FAULTS = {
    "all-deleted": ("has no snapshot", "SageArchiveLostObjects"),
    "one-deleted": ("is missing", "SageArchiveLostObjects"),
    "one-cut-short": ("truncated", "SageArchiveLostObjects"),
    "unlistable": ("AccessDenied", "SageArchiveFailing"),
    "unconditional": ("conditional writes", "SageArchiveFailing"),
    "node-with-another-archive": ("has no snapshot", "SageArchiveFailing"),
    "node-without-archive": ("is not archived", "SageNotArchived"),
}


@pytest.fixture(scope="module")
def bucket(tmp_path_factory):
    with Processes(tmp_path_factory.mktemp("s3")) as processes:
        yield Bucket(processes)


@pytest.fixture
def proxy(bucket, processes):
    """Gives `sage` access to the bucket. Afterwards, no node's log may have the credentials."""
    with Proxy(bucket) as proxy:
        threading.Thread(target=proxy.serve_forever, daemon=True).start()
        processes.env |= proxy.environment()
        yield proxy
        proxy.shutdown()

    for log in processes.directory.glob("node-*.log"):
        assert ACCESS_KEY not in log.read_text(), log
        assert SECRET not in log.read_text(), log


@pytest.fixture
def cluster(cluster):
    cluster.enable_cluster_ports()
    return cluster


@pytest.mark.quick
def test_any_point_in_time_is_restored_after_all_nodes_are_lost(cluster, proxy, options):
    archive = "s3://backups/disaster"
    proxy.fault_share = 0.05
    flags = ["--archive", archive, "--snapshot-log-size", "256KiB", "--keep-log-entries", 100]
    first, _, _ = cluster.start("--shards", 3, *flags)
    until_restorable(first)

    # Kill the leader of each group, while the ring grows by a fourth.
    with Bank(cluster.nodes) as bank:
        for group in range(4):
            bank.until_more(8 * options.restores)
            if group == 1:
                cluster.launch("--into", first.url, *flags)
            if group == 3:
                first.until_ring_has(4)

            victim = cluster.leader(-group)
            victim.kill()
            bank.until_more(2 * options.restores)
            victim.start()
            victim.until_ready()

        bank.until_more(8 * options.restores)
        destroyed = time.time()
        destroy(cluster.nodes)

    [newest] = ends_of_periods(cluster, archive, "verify")
    print(f"{len(bank.acknowledged)} transfers; the last {destroyed - newest:.1f} s are not archived")
    bank.audit(restore_into_new_cluster(cluster, archive), complete_until=newest - 1)

    for _ in range(options.restores):
        at = random.uniform(bank.opened, newest)
        backup = cluster.sage(
            "restore", archive, "--at", datetime.fromtimestamp(at, UTC).isoformat(), "--to", "-"
        )
        bank.audit(backup, complete_until=at - 1, nothing_after=at + 0.01)

    assert proxy.counts["throttled"] and proxy.counts["dropped"]


@pytest.mark.quick
def test_one_surviving_disk_gives_a_consistent_backup(cluster, rounds):
    """Follows "Most disks are lost" in docs/troubleshoot.md, in every other round while keys move."""
    for number in rounds:
        nodes = cluster.start("--shards", 3)
        survivor = random.choice(nodes)
        with Bank(nodes) as bank:
            bank.until_more(100)
            if number % 2:
                nodes[0].request("POST", f"/ring?remove=shard-{random.randint(1, 3)}")
                time.sleep(random.uniform(0, 0.2))
                print("keys are still moving:", not nodes[0].get("/ring")["done"])
            destroy(nodes, except_disk_of=survivor)

        # The survivor may have lagged, so only the early transfers are certain.
        cluster.sage("backup", "saved.jsonl", "--data", survivor.data)
        early = sorted(bank.acknowledged.values())[20]
        bank.audit(restore_into_new_cluster(cluster, "saved.jsonl"), complete_until=early)


def test_an_outage_of_the_bucket_fails_no_write_and_fills_no_disk(cluster, proxy, options):
    archive = "s3://backups/outage"
    nodes = cluster.start("--archive", archive, "--snapshot-log-size", "4MiB", "--keep-log-entries", 100)
    until_restorable(nodes[0])
    prometheus = Prometheus(cluster)

    # The requests of the start don't count.
    time.sleep(5)
    idle = requests_per_day(proxy, seconds=60)
    assert idle["LIST"] < 40_000

    with Bank(nodes) as bank:
        print(f"requests per day of one group: {idle} idle, {requests_per_day(proxy, seconds=40)} busy")

        proxy.fault_share = 1
        end = time.time() + options.outage_seconds
        while time.time() < end:
            run("redis-benchmark", "-p", nodes[0].port, "-t", "set", "-c", 4, "-n", 128, "-d", 16384)
            for node in nodes:
                assert node.get("/shards/shard-1/status")["wal_bytes"] < 128 * 2**20
            time.sleep(1)
        print(nodes[0].sage("status"))
        assert "SageArchiveStale" in prometheus.firing()

        proxy.fault_share = 0
        back = time.time()
        until_archived(cluster, archive)
        print(f"the archive has recovered after {time.time() - back:.0f} s")
        until("the alert ends", lambda: "SageArchiveStale" not in prometheus.firing())

        assert not bank.errors
        destroy(nodes)

    bank.audit(restore_into_new_cluster(cluster, archive), complete_until=back)
    cluster.sage("archive", "verify", archive)


def test_a_large_value_crosses_a_thin_link_once(cluster, proxy, options):
    archive = "s3://backups/thin"
    proxy.bytes_per_second = options.mbits * 125_000
    # A snapshot would be another copy of the value, by design.
    [node] = cluster.start("--archive", archive, "--snapshot-log-size", "1GiB", count=1)
    until_restorable(node)

    value = base64.b64encode(os.urandom(18_000_000))
    node.request("PUT", "/kv?key=large", value)
    until_archived(cluster, archive, seconds=60 + 400 / options.mbits)
    node.kill()

    proxy.counts["down"] = 0
    is_restored = value.decode() in cluster.sage("restore", archive, "--to", "-")
    assert is_restored
    assert proxy.counts["up"] <= 1.5 * len(value)
    assert proxy.counts["down"] <= 1.5 * len(value)


@pytest.mark.quick
def test_a_bucket_with_a_private_ca_and_object_lock_names_its_cure_and_then_works(cluster, bucket, processes):
    key = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-x509", "-subj"]
    processes.run("openssl", "req", *key, "/CN=ca", "-keyout", "ca.key", "-out", "ca.pem")
    signed = ["-CA", "ca.pem", "-CAkey", "ca.key", "-addext", "subjectAltName=IP:127.0.0.1"]
    signed += ["-addext", "basicConstraints=CA:FALSE"]
    processes.run("openssl", "req", *key, "/CN=s3", "-keyout", "s3.key", "-out", "s3.pem", *signed)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(processes.directory / "s3.pem", processes.directory / "s3.key")

    with Proxy(bucket) as proxy:
        proxy.has_object_lock = True
        proxy.socket = context.wrap_socket(proxy.socket, server_side=True)
        threading.Thread(target=proxy.serve_forever, daemon=True).start()
        processes.env |= proxy.environment() | {"AWS_ENDPOINT": f"https://127.0.0.1:{proxy.server_port}"}
        [node] = cluster.start("--archive", "s3://backups/strict", "--archive-retention", "4s", count=1)

        for cure, value in [("AWS_CA_BUNDLE", "ca.pem"), ("AWS_CHECKSUM_ALGORITHM", "sha256")]:
            until(f"`sage status` names {cure}", lambda cure=cure: cure in node.sage("status"), 90)
            node.kill()
            processes.env[cure] = value
            node.start()
            node.until_ready()

        until_restorable(node)
        until("retention deletes", lambda: node.redis("incr", "n") and proxy.counts["DELETE"] > 0, 90)
        proxy.shutdown()


@contextmanager
def hanging_mount(directory):
    """Covers a directory with a FUSE file system that never answers. Needs root."""
    with open("/dev/fuse", "r+b", buffering=0) as device:
        options = f"fd={device.fileno()},rootmode=40000,user_id=0,group_id=0"
        mount = ["mount", "--internal-only", "-t", "fuse", "-o", options, "hanging", directory]
        subprocess.run(mount, pass_fds=[device.fileno()], check=True)
        try:
            yield
        finally:
            # Closing the device ends the calls that hang.
            device.close()
            subprocess.run(["umount", "--lazy", directory], check=True)


@pytest.mark.skipif(os.geteuid() != 0, reason="a mount needs root")
def test_a_node_restarts_and_serves_while_the_mount_of_its_archive_hangs(cluster, processes):
    mount = processes.directory / "mount"
    mount.mkdir()
    [node] = cluster.start("--archive", str(mount / "archive"), count=1)
    until_restorable(node)
    node.kill()

    with hanging_mount(mount):
        node.start()
        node.until_ready()
        assert node.redis("set", "key", "value") == "OK"
        until("`sage status` warns", lambda: "WARNING" in node.sage("status"), 90)
    until_restorable(node)


def test_each_fault_gives_a_warning_and_an_alert(processes, proxy, subtests):
    # An alert takes minutes to fire, so the faults strike at once, each in a cluster of its own.
    with ThreadPoolExecutor(len(FAULTS)) as pool:
        checks = {fault: pool.submit(check_fault, Cluster(processes), proxy, fault) for fault in FAULTS}

    for fault, check in checks.items():
        with subtests.test(fault):
            check.result()


def check_fault(cluster, proxy, fault):
    archive = f"s3://backups/{fault}"
    is_from_start = fault == "unconditional"
    if is_from_start:
        proxy.folders_without_conditional_writes.append(fault)

    cluster.enable_cluster_ports()
    [node] = cluster.start("--archive", archive, count=1)
    prometheus = Prometheus(cluster)

    if not is_from_start:
        node.redis("set", "needle", "1")
        until_restorable(node)
        until_archived(cluster, archive)
        # Prometheus must see the counter of losses before it rises.
        time.sleep(20)
        inject(cluster, proxy, fault)

    def status_has(text, without):
        status = node.sage("status")
        return text in status and without not in status

    warning, alert = FAULTS[fault]
    until("`sage status` warns", lambda: status_has(warning, without=HEALTHY), 60)
    until(f"{alert} fires", lambda: alert in prometheus.firing(), 180)

    if alert == "SageArchiveLostObjects":
        until("the archive heals", lambda: status_has(HEALTHY, without=warning))
        assert "needle" in cluster.sage("restore", archive, "--to", "-")


def inject(cluster, proxy, fault):
    bucket = proxy.bucket
    objects = bucket.list(fault)
    needed = [key for key in objects if "needle" in bucket.request("GET", f"/{key}")]

    match fault:
        case "all-deleted":
            for key in objects:
                bucket.request("DELETE", f"/{key}")
        case "one-deleted":
            for key in needed:
                bucket.request("DELETE", f"/{key}")
        case "one-cut-short":
            bucket.request("PUT", f"/{needed[0]}", "-d", "SAGEARCH")
        case "unlistable":
            proxy.unlistable_folders.append(fault)
        case "node-with-another-archive":
            cluster.launch("--into", cluster.nodes[0].url, "--archive", "s3://backups/another", count=1)
        case "node-without-archive":
            cluster.launch("--into", cluster.nodes[0].url, count=1)


def destroy(nodes, except_disk_of=None):
    """Kills all nodes first, so that none has time to react."""
    lost = [node for node in nodes if node is not except_disk_of]
    for node in lost:
        node.kill()
    if except_disk_of:
        except_disk_of.kill()

    for node in lost:
        node.destroy()


def until_restorable(node):
    until("there is a restore point", lambda: HEALTHY in node.sage("status"))


def until_archived(cluster, archive, **timeout):
    now = time.time()
    until("all earlier writes are archived", lambda: ends_of_periods(cluster, archive)[-1] > now, **timeout)


def ends_of_periods(cluster, archive, command="status"):
    """The newest time of each period that can be restored."""
    try:
        [report] = json.loads(cluster.sage("archive", command, archive, "-o", "json"))
    except CommandError as error:
        # An archive must be readable at any time, so `until` must not retry this.
        raise AssertionError("the archive is unreadable") from error
    return [datetime.fromisoformat(period["to"]).timestamp() for period in report["periods"]]


def restore_into_new_cluster(cluster, source):
    """Returns a backup of the new cluster."""
    [node] = cluster.start("--shards", 2, count=1)
    node.sage("restore", source)
    backup = node.sage("backup", "-")
    node.destroy()
    return backup


def requests_per_day(proxy, seconds):
    before = proxy.counts.copy()
    time.sleep(seconds)
    counts = proxy.counts.copy() - before
    return {operation: counts[operation] * 86_400 // seconds for operation in ("PUT", "LIST", "GET")}
