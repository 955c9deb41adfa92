"""Libraries that count other connections get Redis's answers, although HAProxy spreads them over all nodes.

Each program connects to `REDIS_URL`. It prints its answers for each line of input, or `{}` after an error.
"""

import pytest

from support.processes import until
from support.programs import Program, java, javascript, start_redis

pytestmark = pytest.mark.long(part="libraries")


def test_socket_io_and_bullmq_see_all_their_peers(cluster):
    expected = {"fetchSockets": [3, 3, 3], "serverSideEmitWithAck": 6, "getWorkers": 6}
    check_answers(cluster, javascript("counts"), expected, repeats=5)


def test_redisson_gets_all_expiry_events_and_whole_sums(cluster):
    expected = {"expiry events": [50, 50], "distinct sums": [20]}
    check_answers(cluster, java("RedissonCounts"), expected, repeats=1)


def check_answers(cluster, command, expected, repeats):
    cluster.enable_tls()
    cluster.enable_users()
    env = cluster.processes.env | {"CA_FILE": cluster.ca_file, "NODE_EXTRA_CA_CERTS": cluster.ca_file}

    port = start_redis(cluster.processes)
    with Program(command, env | {"REDIS_URL": f"redis://127.0.0.1:{port}"}) as program:
        assert program.report() == expected, "on Redis"

    cluster.start()
    url = cluster.add_application_user(cluster.start_haproxy())
    with Program(command, env | {"REDIS_URL": url}) as program:

        def check(when):
            for _ in range(repeats):
                assert program.report() == expected, when

        check("before a failover")

        leader = cluster.leader(0)
        leader.kill()
        until("the clients have reconnected", lambda: program.report() == expected)
        check("while the old leader is down")

        leader.start()
        cluster.until_ready()
        check("after the old leader has returned")
