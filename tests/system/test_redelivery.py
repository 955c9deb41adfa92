"""Counts lost and repeated jobs while queue workers stop cleanly, and while their node is killed."""

import itertools
import json
import time

import pytest

from support.processes import until
from support.programs import sidekiq
from support.workers import Workers

pytestmark = [
    pytest.mark.long(part="queues"),
    pytest.mark.parametrize("setup", ["redelivery", "redelivery-behind-haproxy", "no-redelivery"]),
]

STOPS = 12
JOBS_PER_STOP = 1000
REDELIVERY_SECONDS_MAX = 10
SIDEKIQ_QUEUE = "queue:default"
QUEUES = ["queue:brpop", "queue:lpop", SIDEKIQ_QUEUE]


@pytest.fixture
def endpoint(cluster, setup):
    """Where the workers reach the first node."""
    cluster.enable_cluster_ports()
    node, _, _ = cluster.start()
    if setup != "no-redelivery":
        node.sage("config", "set", "redeliver-keys", "queue:*")

    if setup == "redelivery-behind-haproxy":
        return cluster.start_haproxy([node])
    return node


def test_a_clean_stop_of_sidekiq_neither_loses_nor_repeats_a_job(processes, endpoint):
    jobs = STOPS * JOBS_PER_STOP
    connection = endpoint.connect()
    worker = Sidekiq(processes, endpoint)
    for first in range(0, jobs, JOBS_PER_STOP):
        numbers = range(first, first + JOBS_PER_STOP)
        connection.call("LPUSH", SIDEKIQ_QUEUE, *(as_job(number, seconds=0.05) for number in numbers))
        process = worker.start()
        worker.until_busy()
        process.stop()

    # By then, the leader has returned any pop that is not confirmed.
    time.sleep(7)
    queued = [json.loads(job)["args"][0] for job in connection.call("LRANGE", SIDEKIQ_QUEUE, 0, -1)]
    found = worker.finished() + queued

    lost = jobs - len(set(found))
    repeated = len(found) - len(set(found))
    assert (lost, repeated) == (0, 0)


def test_a_kill_loses_no_job_with_redelivery_and_repeats_none_without(cluster, endpoint, setup, rounds):
    victim, survivor, _ = cluster.nodes
    worker = Sidekiq(cluster.processes, endpoint)
    worker.start()
    jobs = Jobs(worker)

    with (
        Workers([survivor], jobs.push) as producer,
        Workers(8 * [endpoint], jobs.blocking_pop),
        Workers(8 * [endpoint], jobs.pop),
    ):
        # The workers' node is killed as a follower and as the leader, in turns.
        for number in rounds:
            leader = victim if number % 2 else survivor
            until("the leader changes", lambda: survivor.sage("member", "lead", leader.url) is not None)
            worker.until_busy()
            if number == rounds[-1]:
                producer.stop()

            victim.kill()
            killed = time.monotonic()
            victim.start()
            victim.until_ready()

        def is_settled():
            if not any(jobs.lost().values()):
                return True
            is_overdue = time.monotonic() > killed + REDELIVERY_SECONDS_MAX
            return is_overdue and survivor.redis("exists", *QUEUES) == "0"

        producer.join()
        until("no more jobs are due", is_settled)
        lost = jobs.lost()
        repeated = jobs.repeated()

    print(f"of {sum(map(len, jobs.pushed.values()))} jobs, lost: {lost}, repeated: {repeated}")
    forbidden = repeated if setup == "no-redelivery" else lost
    assert forbidden == dict.fromkeys(QUEUES, 0)


class Sidekiq:
    def __init__(self, processes, endpoint):
        self.processes = processes
        self.env = processes.env | {"REDIS_URL": endpoint.redis_url}
        self.done = processes.directory / "done"
        self.done.touch()

    def start(self):
        return self.processes.spawn("sidekiq", *sidekiq("jobs"), "--concurrency", 25, env=self.env)

    def finished(self):
        return [int(number) for number in self.done.read_text().split()]

    def until_busy(self):
        enough = len(self.finished()) + 100
        until("Sidekiq works", lambda: len(self.finished()) > enough)


class Jobs:
    """The numbers that went into each queue, and those that came out."""

    def __init__(self, worker):
        self.worker = worker
        self.numbers = itertools.count()
        self.pushed = {queue: set() for queue in QUEUES}
        self.popped = {"queue:brpop": [], "queue:lpop": []}

    def push(self, connection):
        for queue in QUEUES:
            # On a slow machine, a longer queue would take minutes to drain.
            if connection.call("LLEN", queue) > 200:
                continue

            numbers = list(itertools.islice(self.numbers, 10))
            elements = map(as_job, numbers) if queue == SIDEKIQ_QUEUE else numbers
            connection.call("LPUSH", queue, *elements)
            self.pushed[queue].update(numbers)
        time.sleep(0.02)

    def blocking_pop(self, connection):
        if reply := connection.call("BRPOP", "queue:brpop", 1):
            self.popped["queue:brpop"].append(int(reply[1]))

    def pop(self, connection):
        if reply := connection.call("LPOP", "queue:lpop"):
            self.popped["queue:lpop"].append(int(reply))
        else:
            time.sleep(0.02)

    def received(self):
        popped = {queue: numbers.copy() for queue, numbers in self.popped.items()}
        return popped | {SIDEKIQ_QUEUE: self.worker.finished()}

    def lost(self):
        return {queue: len(self.pushed[queue] - set(numbers)) for queue, numbers in self.received().items()}

    def repeated(self):
        return {queue: len(numbers) - len(set(numbers)) for queue, numbers in self.received().items()}


def as_job(number, seconds=0):
    return json.dumps({"class": "Job", "args": [number, seconds], "jid": str(number), "queue": "default"})
