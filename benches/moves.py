"""Measures how fast keys move to a new shard, and what applications notice of several shards.

Usage: PYTHONPATH=tests/system python3 benches/moves.py {rate,redis,latency,bullmq,costs}

rate     a second node takes half the keys of an idle one, until the first has deleted them
redis    the same in Redis Cluster, with the atomic slot migration of Redis 8.4
latency  a shard is split on three nodes that serve 1,000 requests a second, half of them writes
bullmq   1,000 jobs are due at once on two shards without a colocation rule
costs    the memory and CPU time of an idle node with 1 and 33 shards, and the time of FLUSHALL

Needs Redis's programs, npm, and a built `sage` in target/release or in `SAGE_BIN`.
"""

import argparse
import os
import random
import shutil
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from support import namespaces
from support.network import Network
from support.nodes import Cluster
from support.processes import ROOT, Processes, run, until

MOVE_SECONDS_MAX = 3600
REQUESTS_PER_SECOND = 1000
CLIENTS = 30

# Prints the numbers of the jobs that it has run.
DUE_JOBS = """
import { Queue, Worker } from "bullmq";
const connection = { host: "127.0.0.1", port: 4000 };
const queue = new Queue("jobs", { connection });
for (let number = 0; number < 1000; number++) await queue.add("job", number, { delay: 1 });

const worker = new Worker("jobs", async (job) => console.log(job.data), { connection });
worker.on("error", (error) => { console.error(error.message); process.exit(1); });
let completed = 0;
worker.on("completed", () => ++completed === 1000 && process.exit(0));
"""


def fill(node, options):
    value = "v" * options.value_bytes
    with node.connect() as connection:
        for first in range(0, options.keys, 1000):
            connection.pipeline(*(["SET", f"key:{number}", value] for number in range(first, first + 1000)))


def report_rate(keys, began):
    seconds = time.monotonic() - began
    print(f"{keys:,} keys have moved in {seconds:.1f} s: {keys / seconds:,.0f} a second")


def add_shard(node, url, name):
    began = time.monotonic()
    node.request("POST", f"/ring?add={url}")
    node.until_ring_has(2, MOVE_SECONDS_MAX)
    [keys] = [group["keys"] for group in node.get("/ring")["groups"] if group["name"] == name]
    report_rate(keys, began)


def rate(cluster, options):
    [first] = cluster.start(count=1)
    fill(first, options)

    second = cluster.new_node()
    second.start("shard", "--port", second.port, "--data", second.data, "--id", "new")
    second.until_ready()
    add_shard(first, second.url, "new")


def redis(cluster, options):
    first, second = nodes = [cluster.new_node(), cluster.new_node()]
    for node in nodes:
        node.data.mkdir()
        node.program = "redis-server"
        flags = f"--port {node.port} --bind 127.0.0.1 --cluster-enabled yes --cluster-port {node.port + 1}"
        node.start(*flags.split(), "--dir", node.data, "--save", "")
        until("Redis answers", lambda: node.redis("ping") == "PONG")

    first.redis("cluster", "addslotsrange", 0, 16383)
    first.redis("cluster", "meet", "127.0.0.1", second.port, second.port + 1)
    until("both serve", lambda: all("cluster_state:ok" in node.redis("cluster", "info") for node in nodes))
    fill(first, options)

    began = time.monotonic()
    second.redis("cluster", "migration", "import", 0, 8191)
    until(
        "the target serves the keys",
        lambda: "completed" in second.redis("cluster", "migration", "status", "all"),
    )
    moved = int(second.redis("dbsize"))
    until("the source has dropped them", lambda: int(first.redis("dbsize")) == options.keys - moved)
    report_rate(moved, began)


def costs(cluster, options):
    for shards in [33, 1]:
        node = cluster.new_node()
        node.join([node], "--shards", shards)
        node.until_ring_has(shards, 60)

        def info(*names):
            fields = dict(line.split(":", 1) for line in node.redis("info").splitlines() if ":" in line)
            return sum(float(fields[name]) for name in names)

        before = info("used_cpu_sys", "used_cpu_user")
        time.sleep(10)
        cores = (info("used_cpu_sys", "used_cpu_user") - before) / 10
        print(f"--shards {shards}: {cores:.1%} of a core, {info('used_memory_rss') / 2**20:.0f} MiB")
        if shards > 1:
            node.stop()

    fill(node, options)
    began = time.monotonic()
    print(
        f"FLUSHALL of {options.keys:,} keys: {node.redis('flushall')} after {time.monotonic() - began:.1f} s"
    )


def p99_during(work, nodes, options):
    """In ms, from when each request was due. A failed request raises an exception."""
    is_done = threading.Event()

    def client(number):
        latencies = []
        with nodes[number % len(nodes)].connect() as connection:
            due = time.monotonic() + random.random() * CLIENTS / REQUESTS_PER_SECOND
            while not is_done.wait(max(0, due - time.monotonic())):
                key = f"key:{random.randrange(options.keys)}"
                connection.call(*random.choice([["GET", key], ["SET", key, "v" * options.value_bytes]]))
                latencies.append(time.monotonic() - due)
                due += CLIENTS / REQUESTS_PER_SECOND
        return latencies

    with ThreadPoolExecutor(CLIENTS) as pool:
        clients = pool.map(client, range(CLIENTS))
        try:
            work()
        finally:
            is_done.set()
        latencies = sorted(latency for own in clients for latency in own)
    return 1000 * latencies[len(latencies) * 99 // 100]


def latency(cluster, options):
    nodes = cluster.start()
    for node in nodes:
        node.stop()
        node.join(nodes, "--shards", 2)
    cluster.until_ready()
    fill(nodes[0], options)

    def split():
        add_shard(nodes[0], f"{nodes[0].url}/shards/shard-2", "shard-2")

    print(f"p99 without a move: {p99_during(lambda: time.sleep(15), nodes, options):.1f} ms")
    print(f"p99 during the move: {p99_during(split, nodes, options):.1f} ms")


def bullmq(cluster, options):
    # No registry is reachable from the namespaces, so install the packages first.
    if not namespaces.is_isolated():
        shutil.copytree(ROOT / "tests/system/recipes/bullmq", cluster.directory, dirs_exist_ok=True)
        cluster.processes.run("npm", "ci", "--ignore-scripts", "--no-audit")
        env = namespaces.environment() | {"PACKAGES": str(cluster.directory)}
        print(run(*namespaces.UNSHARE, sys.executable, *sys.argv, env=env), end="")
        return

    network = Network(["app", "one", "two"], cluster.directory)
    network.set_distance(options.round_trip_ms)
    app, *shards = (cluster.new_node(host, 4000) for host in network.hosts.values())
    flags = ["--port", 4000, "--listen", "0.0.0.0", "--insecure"]
    for shard in shards:
        shard.start("shard", *flags, "--advertise", shard.url, "--id", shard.name, "--data", shard.data)
    app.start("coordinator", *flags, "--shards", ",".join(shard.url for shard in shards))
    app.until_ready()

    with app.connect() as connection:
        began = time.monotonic()
        connection.call("EVAL", "for key = 1, 500 do redis.call('get', key) end", 0)
        print(f"a remote call takes {(time.monotonic() - began) / 500 * 1000:.2f} ms")

    with app.host.inside():
        done = run("node", "--input-type=module", input=DUE_JOBS, cwd=os.environ["PACKAGES"])
    assert sorted(map(int, done.split())) == list(range(1000))
    print("each of 1,000 jobs has run once")


def main():
    benchmarks = {function.__name__: function for function in [rate, redis, latency, bullmq, costs]}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("benchmark", choices=benchmarks)
    parser.add_argument("--keys", type=int, default=1_000_000)
    parser.add_argument("--value-bytes", type=int, default=100)
    parser.add_argument("--round-trip-ms", type=float, default=1.3, help="the network's part of a call")
    options = parser.parse_args()

    with tempfile.TemporaryDirectory() as directory, Processes(Path(directory)) as processes:
        benchmarks[options.benchmark](Cluster(processes), options)


if __name__ == "__main__":
    main()
