"""The container image replaces the Redis image in Compose files, and still runs the nodes of a cluster."""

import os
import shlex
import shutil
from dataclasses import dataclass

import pytest

from support.containers import Container, Image
from support.nodes import SAGE
from support.processes import ROOT, TIMEOUT, CommandError, run, until
from support.programs import start_redis

pytestmark = pytest.mark.long(part="image")

ROOT_USER = 0
REDIS_USER = 999


@dataclass
class Service:
    """A service in a Compose file."""

    command: str
    health_check: str
    # `None` for a new named volume, which is a copy of the image's /data.
    volume_owner: int | None
    options: str = ""
    client_flags: str = ""
    directory: str = "."


SERVICES = {
    "default": Service("", "redis-cli ping | grep PONG", ROOT_USER),
    "bare flags": Service("--requirepass secret", "redis-cli ping", REDIS_USER, client_flags="-a secret"),
    "persistence": Service(
        "redis-server --appendonly yes --maxmemory 256mb --maxmemory-policy allkeys-lru --requirepass secret",
        "redis-cli -a secret --raw incr ping | grep '^[0-9]'",
        ROOT_USER,
        client_flags="-a secret",
    ),
    "valkey with few capabilities": Service(
        "valkey-server --save 30 1 --loglevel warning",
        '[ "$(valkey-cli ping)" = PONG ]',
        REDIS_USER,
        options="--cap-drop CAP_CHOWN,CAP_FOWNER",
    ),
    "shell with an empty password": Service(
        """sh -c 'redis-server --requirepass "$PASSWORD"'""",
        'redis-cli --pass "$PASSWORD" ping | grep PONG',
        None,
        options="--user redis --env PASSWORD=",
    ),
    "file that only root can read": Service(
        r"""sh -c 'umask 077; printf "port 6380\nrequirepass secret\ndir /data/db" >/etc/redis.conf
        exec redis-server /etc/redis.conf'""",
        "REDISCLI_AUTH=secret redis-cli -h localhost -p 6380 ping | grep PONG",
        ROOT_USER,
        client_flags="-p 6380 -a secret",
        directory="db",
    ),
    "FastGPT": Service(
        "redis-server --requirepass mypassword --loglevel warning --maxclients 10000 --appendonly yes"
        " --save 60 10 --maxmemory 4gb --maxmemory-policy noeviction",
        "redis-cli -a mypassword ping",
        ROOT_USER,
        client_flags="-a mypassword",
    ),
    "Penpot": Service(
        "",
        "valkey-cli config get maxmemory-policy | grep volatile-lru",
        None,
        options="--env 'VALKEY_EXTRA_FLAGS=--maxmemory 128mb --maxmemory-policy volatile-lfu'",
    ),
    "mailcow": Service(
        r"""sh -c 'echo requirepass secret >/redis.conf
        echo "user quota_notify on nopass ~QW_* -@all +get +hget +ping" >>/redis.conf
        exec redis-server /redis.conf'""",
        "redis-cli --user quota_notify --pass any get starts | grep NOPERM",
        None,
        client_flags="-a secret",
    ),
    "Redis Stack": Service(
        r"""sh -c 'echo daemonize yes >/stack.conf; exec redis-stack-server /stack.conf --appendonly yes'""",
        "redis-cli ping | grep NOAUTH",
        ROOT_USER,
        options="--env 'REDIS_ARGS=--requirepass secret'",
        client_flags="-a secret",
    ),
    "node": Service("node --listen 0.0.0.0 --insecure", "sage status", None, client_flags="-p 4000"),
    "pod of any user": Service(
        "sage node --data=/data --listen=:: --insecure",
        "sage status",
        None,
        options="--user 1000680000:0",
        client_flags="-p 4000",
    ),
}


@pytest.fixture(scope="module")
def image(tmp_path_factory):
    directory = tmp_path_factory.mktemp("image")
    yield Image(directory)
    shutil.rmtree(directory)


@pytest.fixture
def volume(tmp_path):
    path = tmp_path / "volume"
    path.mkdir(mode=0o755)
    return path


def test_the_default_build_stage_compiles_a_program_that_serves(processes, volume, tmp_path):
    image = Image(tmp_path, from_source=True)
    container = Container(image, processes, volume).start().until_healthy()
    assert container.exec("redis-cli", "incr", "starts") == "1"

    commit = run("git", "rev-parse", "--short=7", "HEAD", cwd=ROOT).strip()
    assert commit in container.exec("sage", "--version")


@pytest.mark.parametrize("service", SERVICES.values(), ids=SERVICES)
def test_a_service_is_healthy_without_root_and_survives_a_kill(image, processes, volume, service):
    if service.volume_owner is None:
        run("cp", "--archive", "--no-target-directory", image.files / "data", volume)
    else:
        os.chown(volume, service.volume_owner, service.volume_owner)

    # Each container has another host name.
    for starts, signal in [(1, "KILL"), (2, "TERM")]:
        container = Container(image, processes, volume, *shlex.split(service.options))
        container.start(*shlex.split(service.command)).until_healthy()
        until(
            "its own check passes", lambda: container.exec("sh", "-c", f"{service.health_check} && echo ok")
        )

        status = container.server_status()
        assert "0" not in status["Uid"]
        assert int(status["CapEff"][0], 16) == 0
        # A server that listens only on 127.0.0.1 would refuse this address.
        client = ["redis-cli", "-h", "127.0.0.2", *service.client_flags.split()]
        assert container.exec(*client, "incr", "starts") == str(starts)
        exit_code = container.signal(signal)

    assert exit_code == 0
    assert (volume / service.directory / "shard-1").exists()
    with pytest.raises(CommandError):
        container.check_health()


@pytest.mark.parametrize("owner", [ROOT_USER, REDIS_USER])
def test_the_printed_commands_import_an_old_volume(image, processes, volume, owner):
    port = start_redis(processes, "--dir", volume, "--dbfilename", "dump.rdb")
    run("redis-cli", "-p", port, input="set greeting hello\nsave\n")
    run("chown", "--recursive", f"{owner}:{owner}", volume)
    dump = volume / "dump.rdb"
    dump.chmod(0o600)
    changed = dump.stat().st_ctime_ns

    container = Container(image, processes, volume).start("--requirepass", "secret")
    assert container.main.wait(TIMEOUT) == 2
    commands = [line for line in container.main.output().splitlines() if line.startswith("  ")]
    container.start("sh", "-c", "\n".join(commands)).main.until_success()
    assert dump.stat().st_ctime_ns == changed

    container.start("--requirepass", "secret").until_healthy()
    assert container.exec("redis-cli", "get", "greeting").startswith("NOAUTH")
    assert container.exec("redis-cli", "-a", "secret", "get", "greeting") == "hello"
    assert container.exec("redis-cli", "-a", "secret", "save") == "OK"
    assert (volume / "dump.rdb.kept-1").exists()


@pytest.mark.parametrize(
    "mount_point, directory, owner, options",
    [
        ("/bitnami/redis/data", "/bitnami/redis/data", 1001, ""),
        ("/bitnami", "/bitnami/redis/data", ROOT_USER, ""),
        ("/var/lib/redis", "/var/lib/redis", REDIS_USER, "--cap-drop CAP_DAC_OVERRIDE,CAP_FOWNER"),
    ],
)
def test_the_volume_of_another_image_is_refused_until_it_is_used(
    image, processes, volume, mount_point, directory, owner, options
):
    os.chown(volume, owner, owner)

    def container():
        return Container(image, processes, volume, *options.split(), mount_point=mount_point)

    refused = container().start()
    assert refused.main.wait(TIMEOUT) == 2
    assert f"add `--dir {directory}`" in refused.main.output()

    for starts in "12":
        running = container().start("--dir", directory).until_healthy()
        assert running.exec("redis-cli", "incr", "starts") == starts
        running.signal("KILL")


def test_the_password_and_the_file_of_bitnami_are_not_ignored(image, processes, volume, tmp_path):
    overrides = "/opt/bitnami/redis/mounted-etc/overrides.conf"
    (tmp_path / "overrides.conf").write_text("requirepass secret\n")
    options = ["--volume", f"{tmp_path}/overrides.conf:{overrides}", "--env", "REDIS_PASSWORD=secret"]

    refused = Container(image, processes, volume, *options).start()
    assert refused.main.wait(TIMEOUT) == 2
    assert overrides in refused.main.output()
    assert "REDIS_PASSWORD" in refused.main.output()

    options += ["--env", f"REDIS_ARGS=--include {overrides}"]
    container = Container(image, processes, volume, *options).start().until_healthy()
    assert container.exec("redis-cli", "get", "greeting").startswith("NOAUTH")


def test_a_volume_that_root_has_copied_is_served_without_root(image, processes, volume):
    container = Container(image, processes, volume).start().until_healthy()
    container.exec("redis-cli", "set", "greeting", "hello")
    container.signal("KILL")
    run("chown", "--recursive", "0:0", volume)

    container.start().until_healthy()
    assert container.exec("redis-cli", "get", "greeting") == "hello"
    assert "0" not in container.server_status()["Uid"]


@pytest.mark.parametrize(("flags", "expected"), [([], "no"), (["--protected-mode", "yes"], "yes")])
def test_the_image_changes_only_the_default_of_protected_mode(image, processes, volume, flags, expected):
    container = Container(image, processes, volume).start(*flags).until_healthy()
    assert container.exec("redis-cli", "config", "get", "protected-mode").split()[-1] == expected


def test_a_node_with_tls_is_healthy_while_it_waits_for_others(image, processes, volume):
    run(SAGE, "cert", "new", volume, "--hosts", "localhost")
    run("chown", "--recursive", "1000", volume)
    tls = "--tls-ca /data/ca.pem --tls-cert /data/localhost.pem --tls-key /data/localhost.key"
    command = f"node --join localhost:4001,localhost:4002 --advertise localhost:4001 --insecure {tls}"
    Container(image, processes, volume).start(*command.split()).until_healthy()


def test_an_image_for_pods_that_name_no_user_needs_neither_root_nor_capabilities(tmp_path, processes, volume):
    image = Image(tmp_path / "image", "--build-arg", "START_USER=1000")
    # For `runAsNonRoot`, Kubernetes needs a number other than 0.
    assert image.config["User"] == "1000"
    os.chown(volume, 1000, 0)
    volume.chmod(0o700)

    container = Container(image, processes, volume, "--cap-drop", "all")
    container.start("node", "--listen", "0.0.0.0", "--insecure").until_healthy()
    until("the node serves", lambda: container.exec("redis-cli", "-p", "4000", "set", "k", "v") == "OK")
