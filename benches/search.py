"""Measures searches on one node, and fails if a figure misses its limit.

    source .ci/tools && install_search
    PYTHONPATH=tests/system:tests/system/search/stand_ins "$search/python" benches/search.py [PART...]

The parts, by default all:

    embed     embeds definitions from WordNet, which takes minutes; later runs find them in target/
    vectors   HNSW beside FLAT: recall, rate and resident memory, and the recall with a filter of 1 %
    replace   recall and resident memory after all vectors were replaced, which rebuilds the graph
    usearch   the same queries with the library alone, on one thread
    tags      one tag among a million documents, beside one among ten thousand

Needs Linux, and a built `sage` in target/release or in `SAGE_BIN`. The client pipelines encoded
requests on one connection, and prints its own CPU time beside the server's.
"""

import argparse
import itertools
import os
import random
import re
import signal
import statistics
import sys
import tempfile
import time
from pathlib import Path

import numpy as np
import redis
from sentence_transformers import DIMENSIONS, SentenceTransformer
from usearch.index import Index  # onnxruntime crashes if it is imported after usearch.

from support.nodes import Cluster
from support.processes import TARGET, Processes, until
from support.sources import DEBIAN
from support.suites import Package

PARTS = ["embed", "vectors", "replace", "usearch", "tags"]
CACHE = TARGET / "bench-search"
WORDNET = Package(
    "w/wordnet/wordnet_3.0.orig.tar.gz",
    "73572005ef8eb15be48ea1010d18082b80bfbf8684b78ce64bc3abf11db1f95f",
    DEBIAN,
)
# The time to embed a text grows with its length.
WORDS_PER_TEXT = range(3, 10)

VECTORS = 50_000
QUERIES = 500
NEIGHBOURS = 10
# A filter for one bucket leaves 1 % of the vectors.
BUCKETS = 100
DOCUMENTS_PER_TAG = 10
# The server's defaults of `M`, `EF_CONSTRUCTION` and `EF_RUNTIME`, and its type for `COSINE`.
GRAPH = {"connectivity": 16, "expansion_add": 200, "expansion_search": 64, "dtype": "i8"}

ROUNDS = 5
ROUND_SECONDS = 0.4
PIPELINE_SEARCHES = 20
PIPELINE_WRITES = 1000
BUILD_SECONDS_MAX = 1200
IDLE_SECONDS = 2

RECALL_MIN = 0.95
SPEEDUP_MIN = 4
MEMORY_RATIO_MAX = 2
TAG_SLOWDOWN_MAX = 2

missed = []


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("parts", nargs="*", metavar="PART")
    parser.add_argument("--vectors", type=int, default=VECTORS, help="use fewer vectors")
    parser.add_argument("--documents", type=int, default=1_000_000, help="the larger size for `tags`")
    options = parser.parse_args()

    parts = set(options.parts or PARTS)
    if not parts <= set(PARTS):
        parser.error(f"the parts are {', '.join(PARTS)}")

    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with tempfile.TemporaryDirectory() as directory, Processes(Path(directory)) as processes:
        cluster = Cluster(processes)
        if parts != {"tags"}:
            queries, vectors = np.split(embeddings()[: QUERIES + options.vectors], [QUERIES])
            if "usearch" in parts:
                measure_usearch(vectors, queries)
            if parts & {"vectors", "replace"}:
                measure_hnsw(cluster, vectors, queries, parts)
        if "tags" in parts:
            measure_tags(cluster, options.documents)

    if missed:
        sys.exit(f"missed: {'; '.join(missed)}")


def report(name, value, at_least=-np.inf, at_most=np.inf):
    print(f"{name:<64}{value:>12.3f}", flush=True)
    if not at_least <= value <= at_most:
        missed.append(name)


def measure_hnsw(cluster, vectors, queries, parts):
    hnsw = Server(cluster, "HNSW")
    hnsw.load(vector_writes(vectors))
    hnsw.create_index(vector_schema("HNSW"))

    # Writes alone change the resident memory, so the baseline is a server that gets the same ones.
    baseline = Server(cluster, "no index")
    baseline.load(vector_writes(vectors))

    def check(when, stored):
        added = hnsw.idle_resident_bytes() - baseline.idle_resident_bytes()
        report(f"HNSW, {when}: added memory / raw vectors", added / stored.nbytes, at_most=MEMORY_RATIO_MAX)

        found = hnsw.find(knn_searches(queries))
        report(f"HNSW, {when}: recall", recall(found, stored, queries), at_least=RECALL_MIN)

        found = hnsw.find(knn_searches(queries, "@bucket:{b0}"))
        assert not (found % BUCKETS).any(), "a result does not match the filter"
        filtered = recall(found // BUCKETS, stored[::BUCKETS], queries)
        report(f"HNSW, {when}: recall with a filter of 1 %", filtered, at_least=RECALL_MIN)

    if "vectors" in parts:
        check("first build", vectors)
        compare_with_flat(cluster, hnsw, vectors, queries)

    if "replace" in parts:
        # Each key gets the vector of another key, so a stale vector gives a wrong result.
        replaced = np.roll(vectors, len(vectors) // 2 + 1, axis=0)
        hnsw.load(vector_writes(replaced))
        baseline.load(vector_writes(replaced))
        hnsw.until_indexed()
        check("all replaced", replaced)

    hnsw.node.destroy()
    baseline.node.destroy()


def compare_with_flat(cluster, hnsw, vectors, queries):
    # On a server of its own, this index can't change the resident memory of the other.
    flat = Server(cluster, "FLAT")
    flat.load(vector_writes(vectors))
    flat.create_index(vector_schema("FLAT"))

    sample = queries[:PIPELINE_SEARCHES]
    report("FLAT: recall", recall(flat.find(knn_searches(sample)), vectors, sample), at_least=1)

    searches = knn_searches(queries)
    hnsw_rate, flat_rate = measure_rates({hnsw: searches, flat: searches})
    report("rate of HNSW / rate of FLAT", hnsw_rate / flat_rate, at_least=SPEEDUP_MIN)
    flat.node.destroy()


def measure_usearch(vectors, queries):
    graph = Index(ndim=DIMENSIONS, metric="cos", **GRAPH)
    graph.add(np.arange(len(vectors)), vectors, threads=1)

    rates = []
    for _ in range(ROUNDS):
        began = time.thread_time()
        found = graph.search(queries, NEIGHBOURS, threads=1).keys
        rates.append(len(queries) / (time.thread_time() - began))

    name = f"usearch alone ({graph.hardware_acceleration})"
    report(f"{name}: recall", recall(found.astype(int), vectors, queries))
    report(f"{name}: searches per CPU second", statistics.median(rates))


def measure_tags(cluster, documents):
    searches = {}
    for count in (10_000, documents):
        tags = count // DOCUMENTS_PER_TAG
        server = Server(cluster, f"{count:,} documents")
        server.load(("HSET", f"doc:{row}", "tag", f"t{row % tags}") for row in range(count))
        server.create_index("tag TAG")

        wanted = random.Random(0).sample(range(tags), QUERIES)
        searches[server] = [search(f"@tag:{{t{tag}}}") for tag in wanted]
        for tag, rows in zip(wanted, server.find(searches[server]), strict=True):
            assert sorted(rows) == list(range(tag, count, tags)), f"wrong documents for t{tag}: {rows}"

    small_rate, large_rate = measure_rates(searches)
    report(
        "one tag: time in the large index / in the small", small_rate / large_rate, at_most=TAG_SLOWDOWN_MAX
    )


def measure_rates(searches):
    """The median rate of each server. The servers alternate, because the speed of a machine changes."""
    pipelines = {}
    for server, commands in searches.items():
        encoded = [server.encode(batch) for batch in batches(commands, PIPELINE_SEARCHES)]
        pipelines[server] = itertools.cycle(encoded)

    rounds = [[server.run_round(pipelines[server]) for server in searches] for _ in range(ROUNDS)]

    rates = []
    for server, (rate, server_cpu, client_cpu) in zip(searches, np.median(rounds, axis=0), strict=True):
        report(f"{server.name}: searches per second", rate)
        report(f"{server.name}: CPU µs per search, server", 1e6 * server_cpu)
        report(f"{server.name}: CPU µs per search, client", 1e6 * client_cpu)
        rates.append(rate)
    return rates


class Server:
    """A process with one replica and one index. Its keys are `doc:<row>`."""

    def __init__(self, cluster, name):
        self.name = name
        self.node = cluster.start_dev("--nodes", 1)
        self.connection = redis.Connection(self.node.host.ip, self.node.port, protocol=2, socket_timeout=120)

    def encode(self, commands):
        return b"".join(self.connection.pack_commands(commands))

    def send(self, pipeline):
        self.connection.send_packed_command([pipeline])

    def receive(self, count):
        return [self.connection.read_response() for _ in range(count)]

    def call(self, *commands):
        self.send(self.encode(commands))
        return self.receive(len(commands))

    def load(self, writes):
        for batch in batches(writes, PIPELINE_WRITES):
            self.call(*batch)

    def create_index(self, schema):
        began = self.cpu_seconds()
        self.call(f"FT.CREATE docs ON HASH PREFIX 1 doc: SCHEMA {schema}".split())
        self.until_indexed()
        report(f"{self.name}: CPU seconds to build the index", self.cpu_seconds() - began)

    def until_indexed(self):
        def is_indexed():
            try:
                [info] = self.call(("FT.INFO", "docs"))
            except redis.BusyLoadingError:
                return False
            return float(info[info.index(b"percent_indexed") + 1]) == 1

        until("the index is built", is_indexed, BUILD_SECONDS_MAX)

    def find(self, searches):
        """The rows that each search returns."""
        found = []
        for batch in batches(searches, PIPELINE_SEARCHES):
            for _total, *keys in self.call(*batch):
                found.append([int(key.removeprefix(b"doc:")) for key in keys])
        return np.array(found)

    def run_round(self, pipelines):
        """The searches per second, and the CPU seconds per search of the server and of the client."""
        began = self.clocks()
        deadline = time.monotonic() + ROUND_SECONDS

        # With a second pipeline in flight, the server does not wait for the client.
        count = 0
        self.send(next(pipelines))
        while time.monotonic() < deadline:
            self.send(next(pipelines))
            count += len(self.receive(PIPELINE_SEARCHES))
        count += len(self.receive(PIPELINE_SEARCHES))

        seconds, server_cpu, client_cpu = (self.clocks() - began) / count
        return 1 / seconds, server_cpu, client_cpu

    def clocks(self):
        return np.array([time.monotonic(), self.cpu_seconds(), time.thread_time()])

    def idle_resident_bytes(self):
        """Waits until snapshots and rebuilds have ended, and the allocator returns no more memory."""

        def is_idle():
            cpu = self.cpu_seconds()
            resident = self.resident_bytes()
            time.sleep(IDLE_SECONDS)
            is_stable = abs(self.resident_bytes() - resident) < resident / 100
            return is_stable and self.cpu_seconds() - cpu < IDLE_SECONDS / 20

        until("the server is idle", is_idle, BUILD_SECONDS_MAX)
        return self.resident_bytes()

    def cpu_seconds(self):
        user, system = Path(f"/proc/{self.node.process.pid}/stat").read_text().split()[13:15]
        return (int(user) + int(system)) / os.sysconf("SC_CLK_TCK")

    def resident_bytes(self):
        pages = Path(f"/proc/{self.node.process.pid}/statm").read_text().split()[1]
        return int(pages) * os.sysconf("SC_PAGE_SIZE")


def batches(items, size):
    items = iter(items)
    while batch := list(itertools.islice(items, size)):
        yield batch


def vector_schema(algorithm):
    return f"bucket TAG vector VECTOR {algorithm} 6 TYPE FLOAT32 DIM {DIMENSIONS} DISTANCE_METRIC COSINE"


def vector_writes(vectors):
    for row, vector in enumerate(vectors):
        yield "HSET", f"doc:{row}", "bucket", f"b{row % BUCKETS}", "vector", vector.tobytes()


def search(query, *args):
    return "FT.SEARCH", "docs", query, "NOCONTENT", *args, "DIALECT", 2


def knn_searches(queries, condition="*"):
    knn = f"{condition}=>[KNN {NEIGHBOURS} @vector $query]"
    return [search(knn, "PARAMS", 2, "query", query.tobytes()) for query in queries]


def recall(found, vectors, queries):
    """The share of the true neighbours that were found. A tie with the last neighbour counts."""
    hits = 0
    for rows, similarities in zip(found, queries @ vectors.T, strict=True):
        last = np.partition(similarities, -NEIGHBOURS)[-NEIGHBOURS]
        hits += np.count_nonzero(similarities[np.unique(rows)] >= last - 1e-6)
    return hits / (len(queries) * NEIGHBOURS)


def embeddings():
    """Vectors of length 1 for distinct texts, so that no query is among the stored vectors."""
    file = CACHE / f"wordnet-{QUERIES + VECTORS}.npy"
    if not file.exists():
        texts = random.Random(0).sample(definitions(), QUERIES + VECTORS)
        CACHE.mkdir(parents=True, exist_ok=True)
        partial = file.with_suffix(".partial.npy")
        np.save(partial, SentenceTransformer().encode(texts))
        partial.rename(file)
    return np.load(file)


def definitions():
    """Each entry of WordNet ends with `(definition; "example") }`."""
    texts = set()
    for file in (WORDNET.source() / "dict/dbfiles").iterdir():
        for text in re.findall(r" \(([a-z ,'-]+)(?:;.*)?\) *}", file.read_text("latin-1").lower()):
            if len(text.split()) in WORDS_PER_TEXT:
                texts.add(" ".join(text.split()))
    return sorted(texts)


if __name__ == "__main__":
    main()
