"""Celery, BullMQ and Sidekiq run each job, while leaders are killed and a node is replaced."""

import itertools
import shlex
import time

import pytest

from support.processes import until
from support.programs import PYTHON_BIN, SOURCES, javascript, python, ruby, sidekiq

pytestmark = pytest.mark.long(part="clients")

QUEUES = ["celery", "unacked", "queue:default", "{bull}:jobs:wait", "{bull}:jobs:active"]
UP_SECONDS = 8
DOWN_SECONDS = 2


@pytest.mark.parametrize("library", ["celery", "bullmq", "sidekiq", "backlog"])
def test_each_job_runs_and_none_stays_queued(cluster, processes, options, library):
    # The clients use a node that is never killed.
    stable, _, _ = cluster.start()
    processes.env |= {"REDIS_URL": stable.redis_url, "JOBS": str(options.jobs)}
    done = processes.directory / "done"
    done.touch()
    start_library(processes, library)

    began = time.monotonic()
    for kills in itertools.count(1):
        time.sleep(UP_SECONDS)
        kill_leader(cluster, victim=cluster.nodes[2 - kills % 2], is_replaced=kills == 2)

        missing = options.jobs - len(set(done.read_text().split()))
        if missing == 0:
            break
        assert time.monotonic() - began < 1800 + options.jobs / 1000, f"{missing} jobs have not run"

    for queue in QUEUES:
        until(f"{queue} is empty", lambda: stable.redis("exists", queue) == "0")

    repeated = len(done.read_text().split()) - options.jobs
    print(f"{options.jobs} jobs and {kills} kills in {time.monotonic() - began:.0f} s; {repeated} ran again")


def start_library(processes, library):
    match library:
        case "celery":
            processes.env["PYTHONPATH"] = str(SOURCES / "python")
            worker = ["worker", "--concurrency", 2, "--loglevel", "error"]
            processes.spawn("worker", PYTHON_BIN / "celery", "--quiet", "--app", "celery_jobs", *worker)
            processes.spawn("producer", *python("celery_jobs"))
        case "bullmq":
            processes.spawn("bullmq", *javascript("bullmq"))
        case "sidekiq":
            processes.spawn("worker", *sidekiq("jobs"))
            processes.spawn("producer", *ruby("jobs"))
        case "backlog":
            # Sidekiq starts only once all jobs are queued. Try it with `--jobs 2000000`.
            producer = shlex.join(map(str, ruby("jobs")))
            worker = shlex.join(map(str, sidekiq("jobs")))
            processes.spawn("backlog", "sh", "-c", f"{producer} bulk && {worker} -c 50 >/dev/null")


def kill_leader(cluster, victim, is_replaced):
    stable = cluster.nodes[0]
    stable.sage("member", "lead", victim.url)
    victim.kill()
    time.sleep(DOWN_SECONDS)

    if is_replaced:
        victim.destroy()
        survivors = list(cluster.nodes)
        successor = cluster.new_node()
        successor.join(survivors)
        stable.sage("member", "replace", victim.url, successor.url)
    else:
        victim.join(cluster.nodes)
    cluster.until_ready()
