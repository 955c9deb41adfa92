"""Java and Go libraries with default settings work through kills, freezes and restarts of the leader.

A client's arguments are its library, its mode, and addresses. In step N, the client pushes N to one of its
lists, and prints `acknowledged N`. It then uses other features of its library, and prints `completed N`.
After an error it prints `failed N`, and after a wrong answer `wrong N`. asynq runs a task instead.

With `--on-redis -s`, the test shows what the same clients do on Redis. docs/failover.md lists that.
Expect failures then, because Redis can lose writes, and leave clients at a demoted master.
"""

import collections
import contextlib
import re

import pytest

from support.deployments import MACHINES, RedisDeployment, SageDeployment
from support.processes import until
from support.programs import go, java

pytestmark = pytest.mark.long(part="libraries")

LISTS = 10
# If the reply to a dequeue is lost, asynq retries the task after up to three minutes.
RECOVERY_SECONDS_MAX = 240
# These clients may wait until the old leader is back, as they do on Redis. All others must fail over.
MAY_WAIT = {
    ("haproxy", "freeze"): {"spring", "redisson", "go-redis"},
    ("sentinel", "freeze"): {"spring", "go-redis", "rueidis", "asynq"},
    ("cluster", "freeze"): {"spring", "go-redis", "asynq"},
    ("cluster", "kill"): {"spring"},
    ("cluster", "restart"): {"spring"},
}


@pytest.mark.parametrize("mode", ["haproxy", "sentinel", "cluster"])
def test_no_client_loses_a_write_and_all_recover(cluster, processes, options, subtests, mode):
    commands = dict.fromkeys(["spring", "jedis", "redisson"], java("Workload"))
    commands |= dict.fromkeys(["go-redis", "rueidis", "asynq"], go("workloads"))
    deployment = (RedisDeployment if options.on_redis else SageDeployment)(cluster, mode)

    clients = []
    for name, command in commands.items():
        clients.append(Client(name, processes.spawn(name, *command, name, mode, *deployment.addresses)))
    until_all_work(clients)

    for fault in ("kill", "freeze", "restart"):
        first_steps = {client: client.last_step() + 1 for client in clients}
        for turn in range(MACHINES):
            with outage(deployment.leader(turn), fault):
                until_failed_over(clients, mode, fault, options)
            deployment.until_ready()
            until_all_work(clients)

        for client, first in first_steps.items():
            client.steps_during[fault] = range(first, client.last_step() + 1)

    for client in clients:
        with subtests.test(client.name):
            check_history(client, deployment)


@contextlib.contextmanager
def outage(machine, fault):
    begin, end = {
        "kill": (machine.kill, machine.start),
        "freeze": (machine.freeze, machine.thaw),
        "restart": (machine.stop, machine.start),
    }[fault]
    begin()
    yield
    end()


def until_failed_over(clients, mode, fault, options):
    last_steps = {client: client.last_step() for client in clients}

    def waiting():
        return {client.name for client in clients if not client.works_after(last_steps[client])}

    # The outage outlasts most timeouts of the clients that wait, so that these resend.
    with contextlib.suppress(TimeoutError):
        until("all clients work", lambda: not waiting(), options.down_seconds)
    print(f"{mode}, {fault}: still waiting: {sorted(waiting())}")

    if not options.on_redis:
        for name in waiting() - MAY_WAIT.get((mode, fault), set()):
            until(f"{name} has failed over", lambda: name not in waiting())


def until_all_work(clients):
    last_steps = {client: client.last_step() for client in clients}
    for client in clients:
        until(f"{client.name} works", lambda: client.works_after(last_steps[client]))


def check_history(client, deployment):
    acknowledged = set(client.steps("acknowledged"))
    if client.name == "asynq":
        until(
            "each task has run", lambda: acknowledged <= set(client.steps("completed")), RECOVERY_SECONDS_MAX
        )
        effects = client.steps("completed")
    else:
        lists = [deployment.read_list(f"{client.name}:{index}") for index in range(LISTS)]
        effects = [int(number) for numbers in lists for number in numbers]

    lost = acknowledged - set(effects)
    doubled = {number for number, count in collections.Counter(effects).items() if count > 1}
    outcomes = {"failed": set(client.steps("failed")), "doubled": doubled, "lost": lost}
    for fault, steps in client.steps_during.items():
        counts = {outcome: len(numbers.intersection(steps)) for outcome, numbers in outcomes.items()}
        print(f"{client.name}, {fault}: {len(steps)} steps, {counts}")

    assert not lost
    assert not client.steps("wrong"), f"see {client.process.log}"
    assert not doubled.intersection(client.steps_during["restart"])


class Client:
    def __init__(self, name, process):
        self.name = name
        self.process = process
        self.steps_during = {}

    def steps(self, outcome):
        return [int(number) for number in re.findall(rf"(?m)^(?:{outcome}) (\d+)\s", self.process.output())]

    def last_step(self):
        return max(self.steps("acknowledged|failed"), default=0)

    def works_after(self, step):
        """Whether the client has since completed consecutive steps on all its lists, and so in all shards."""
        assert self.process.poll() is None, self.process.tail()
        completed = {number for number in self.steps("completed") if number > step + 1}
        return any(completed.issuperset(range(first, first + LISTS)) for first in completed)
