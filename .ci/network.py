"""Hosts in network namespaces, with a distance between each pair, and a DNS server.

Each host has a TUN device, and a thread carries the IP packets between these. So a TCP handshake costs a round trip,
and a lost packet is retransmitted, as on a real network. Unlike `tc netem`, this works on kernels without that module.
"""

import collections, contextlib, ctypes, fcntl, heapq, itertools, os, select, socket, struct, subprocess, sys, tempfile
import threading, time

CLONE_NEWNET, TUNSETIFF, IFF_TUN_NO_PI = 0x40000000, 0x400454CA, 0x1001
LIBC = ctypes.CDLL(None, use_errno=True)


def isolate():
    """Restarts the script in namespaces of its own, in which names are resolved by `Network`."""
    if not os.environ.get("NETWORK_ISOLATED"):
        direct = {name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")}
        os.execvpe("unshare", ["unshare", "-rmn", sys.executable, *sys.argv], direct | {"NETWORK_ISOLATED": "1"})
    for path, text in [("/etc/resolv.conf", "nameserver 127.0.0.53\n"), ("/etc/nsswitch.conf", "hosts: files dns\n")]:
        with tempfile.NamedTemporaryFile("w") as file:
            print(text, file=file, flush=True)
            subprocess.check_call(["mount", "--bind", file.name, path])


def checked(result):
    if result:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def own_namespace():
    return open("/proc/thread-self/ns/net")


class Host:
    def __init__(self, name, address):
        self.name, self.address, self.namespace = name, socket.inet_aton(address), own_namespace()
        self.heal()
        with self.inside():
            checked(LIBC.unshare(CLONE_NEWNET))
            self.namespace = own_namespace()
            self.tun = open("/dev/net/tun", "r+b", buffering=0)
            fcntl.ioctl(self.tun, TUNSETIFF, struct.pack("16sH22x", b"tun0", IFF_TUN_NO_PI))
            setup = f"link set lo up\nlink set tun0 up\naddress add {address}/24 dev tun0\n"
            subprocess.run(["ip", "-batch", "-"], input=setup, text=True, check=True)
            self.dns = socket.socket(type=socket.SOCK_DGRAM)
            self.dns.bind(("127.0.0.53", 53))

    def heal(self):
        self.is_silent, self.has_name, self.largest_packet = False, True, 1500

    @contextlib.contextmanager
    def inside(self):
        """Sockets and processes that this thread creates meanwhile are on this host."""
        with own_namespace() as before:
            checked(LIBC.setns(self.namespace.fileno(), CLONE_NEWNET))
            try:
                yield
            finally:
                checked(LIBC.setns(before.fileno(), CLONE_NEWNET))


class Network:
    def __init__(self, names):
        self.hosts = {name: Host(name, f"10.96.0.{number}") for number, name in enumerate(names, 1)}
        self.queries = collections.Counter()
        self.reset()
        threading.Thread(target=self.relay, daemon=True).start()

    def reset(self):
        # With a `dns_delay` of None, the server does not answer.
        self.round_trips, self.dns_delay = {}, 0
        for host in self.hosts.values():
            host.heal()

    def set_distance(self, ms, *names):
        """Sets the round-trip time between each two of `names`, by default of all hosts."""
        for pair in itertools.permutations(names or self.hosts, 2):
            self.round_trips[pair] = ms / 1000

    def relay(self):
        by_address = {host.address: host for host in self.hosts.values()}
        by_source = {source: host for host in self.hosts.values() for source in (host.tun, host.dns)}
        in_flight, order = [], itertools.count()
        send_after = lambda seconds, *call: heapq.heappush(in_flight, (time.monotonic() + seconds, next(order), *call))
        while True:
            timeout = max(0, in_flight[0][0] - time.monotonic()) if in_flight else None
            for source in select.select(by_source, [], [], timeout)[0]:
                host = by_source[source]
                if source is host.dns:
                    query, client = source.recvfrom(512)
                    answer, delay = self.answer(query), self.dns_delay
                    if delay is not None:
                        send_after(delay, source.sendto, answer, client)
                    continue
                packet = source.read(2048)
                target = by_address.get(packet[16:20]) if packet[0] >> 4 == 4 else None
                if target and not host.is_silent and not target.is_silent and len(packet) <= host.largest_packet:
                    send_after(self.round_trips.get((host.name, target.name), 0) / 2, target.tun.write, packet)
            while in_flight and in_flight[0][0] <= time.monotonic():
                _, _, send, *args = heapq.heappop(in_flight)
                send(*args)

    def answer(self, query):
        """RFC 1035 §4.1. The first label names the host."""
        end = query.index(0, 12) + 5
        name = query[13 : 13 + query[12]].decode()
        self.queries[name] += 1
        host, record = self.hosts.get(name), b""
        exists = host and host.has_name
        if exists and query[end - 4 : end - 2] == b"\0\1":
            record = struct.pack(">HHHIH", 0xC00C, 1, 1, 0, 4) + host.address
        return query[:2] + struct.pack(">5H", 0x8580 if exists else 0x8583, 1, bool(record), 0, 0) + query[12:end] + record
