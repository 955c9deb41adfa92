"""Starts `sage node` processes for the scripts of this directory, and ends them at exit."""

import atexit, json, os, pathlib, random, shutil, signal, socket, subprocess, sys, tempfile, time, urllib.request

SAGE = os.environ.get("SAGE_BIN", pathlib.Path(__file__).resolve().parent.parent / "target/release/sage")
WORK = pathlib.Path(tempfile.mkdtemp(prefix="sage-nodes-"))
atexit.register(shutil.rmtree, WORK)
signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
# Below the ports of outgoing connections, so that a killed node finds its own free again.
BLOCKS = random.sample(range(20000, 32000, 10), 1200)


def spawn(*args, **options):
    process = subprocess.Popen(list(map(str, args)), cwd=WORK, **options)
    atexit.register(lambda: (process.kill(), process.wait()))
    return process


def until(what, condition, seconds=120):
    deadline = time.time() + seconds
    while time.time() < deadline:
        try:
            if result := condition():
                return result
        except (OSError, subprocess.CalledProcessError):
            pass
        time.sleep(0.5)
    raise TimeoutError(what)


def free_ports():
    """The first of ten free ports."""
    while True:
        first = BLOCKS.pop()
        try:
            for port in range(first, first + 10):
                socket.create_server(("127.0.0.1", port)).close()
            return first
        except OSError:
            pass


class Node:
    def __init__(self, port, flags, program=SAGE, has_cluster_ports=True):
        self.port, self.cluster_port, self.flags = port, port + 1, flags
        self.program, self.has_cluster_ports = program, has_cluster_ports
        self.url = f"http://127.0.0.1:{port}"
        self.start()

    def start(self):
        own = ["--advertise", self.url, "--data", self.port]
        own += ["--redis-cluster-port", self.cluster_port] * self.has_cluster_ports
        self.process = spawn(self.program, "node", *own, *self.flags, stderr=open(WORK / f"{self.port}.log", "a"))

    def kill(self):
        self.process.kill()
        self.process.wait()

    def get(self, path):
        return json.load(urllib.request.urlopen(self.url + path, timeout=30))

    def sage(self, *args):
        return subprocess.check_output([SAGE, *args, "--url", self.url], text=True, stderr=subprocess.DEVNULL)

    def redis(self, *args):
        return subprocess.check_output(["redis-cli", "-p", str(self.port), *args], text=True).strip()

    def until_ring_has(self, groups, seconds=120):
        is_done = lambda ring: ring["done"] and len(ring["groups"]) == groups
        until(f"a ring of {groups} groups", lambda: is_done(self.get("/ring")), seconds)


def three_nodes(*flags, **options):
    ports = sorted(free_ports() for _ in range(3))
    join = ",".join(f"127.0.0.1:{port}" for port in ports)
    return [Node(port, ["--join", join, *flags], **options) for port in ports]
