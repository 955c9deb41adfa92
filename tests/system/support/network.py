"""Hosts in network namespaces, with a distance between each pair, and a DNS server.

Each host has a TUN device, and a thread carries the IP packets between these. So a TCP handshake costs a
round trip, and a lost packet is retransmitted, as on a real network. Unlike `tc netem`, this works on
kernels without that module.
"""

import collections
import contextlib
import ctypes
import fcntl
import heapq
import itertools
import os
import select
import socket
import struct
import threading
import time

from support import namespaces
from support.processes import run

CLONE_NEWNET = 0x40000000
TUNSETIFF = 0x400454CA
IFF_TUN_NO_PI = 0x1001
LIBC = ctypes.CDLL(None, use_errno=True)

DNS_SERVER = "127.0.0.53"
DNS_HEADER_BYTES = 12
DNS_NOERROR = 0x8580
DNS_NXDOMAIN = 0x8583
DNS_TYPE_A = b"\0\1"
RESOLVER_FILES = {"resolv.conf": f"nameserver {DNS_SERVER}\n", "nsswitch.conf": "hosts: files dns\n"}


class Network:
    def __init__(self, names, directory):
        for name, text in RESOLVER_FILES.items():
            (directory / name).write_text(text)
            namespaces.replace_file(f"/etc/{name}", directory / name)

        self.hosts = {name: Host(name, f"10.96.0.{number}") for number, name in enumerate(names, 1)}
        self.by_address = {socket.inet_aton(host.ip): host for host in self.hosts.values()}
        self.round_trips = {}
        self.queries = collections.Counter()
        # In seconds. With None, the server does not answer.
        self.dns_delay = 0

        self.in_flight = []
        self.order = itertools.count()
        threading.Thread(target=self.relay, daemon=True).start()

    def set_distance(self, ms, *names):
        """Sets the round-trip time between each two of `names`, by default of all hosts."""
        for pair in itertools.permutations(names or self.hosts, 2):
            self.round_trips[pair] = ms / 1000

    def relay(self):
        by_source = {source: host for host in self.hosts.values() for source in (host.tun, host.dns)}
        while True:
            timeout = max(0, self.in_flight[0][0] - time.monotonic()) if self.in_flight else None
            readable, _, _ = select.select(by_source, [], [], timeout)
            for source in readable:
                host = by_source[source]
                if source is host.dns:
                    self.receive_query(host)
                else:
                    self.receive_packet(host)

            while self.in_flight and self.in_flight[0][0] <= time.monotonic():
                _, _, send = heapq.heappop(self.in_flight)
                send()

    def schedule(self, seconds, send):
        heapq.heappush(self.in_flight, (time.monotonic() + seconds, next(self.order), send))

    def receive_packet(self, host):
        packet = os.read(host.tun, 2048)
        is_ipv4 = packet[0] >> 4 == 4
        target = self.by_address.get(packet[16:20]) if is_ipv4 else None
        if not target or host.is_silent or target.is_silent or len(packet) > host.largest_packet:
            return

        round_trip = self.round_trips.get((host.name, target.name), 0)
        self.schedule(round_trip / 2, lambda: os.write(target.tun, packet))

    def receive_query(self, host):
        query, client = host.dns.recvfrom(512)
        answer = self.answer(query)
        if (delay := self.dns_delay) is not None:
            self.schedule(delay, lambda: host.dns.sendto(answer, client))

    def answer(self, query):
        """RFC 1035 §4.1. A question has labels, a zero, a type and a class. The first label is the host."""
        question = query[DNS_HEADER_BYTES : query.index(0, DNS_HEADER_BYTES) + 5]
        name = question[1 : 1 + question[0]].decode()
        self.queries[name] += 1

        host = self.hosts.get(name)
        exists = host and host.has_name
        record = b""
        if exists and question[-4:-2] == DNS_TYPE_A:
            # A pointer to the question's name, type A, class IN, a TTL of 0, and the address.
            record = struct.pack(">HHHIH", 0xC00C, 1, 1, 0, 4) + socket.inet_aton(host.ip)

        flags = DNS_NOERROR if exists else DNS_NXDOMAIN
        return query[:2] + struct.pack(">5H", flags, 1, bool(record), 0, 0) + question + record


class Host:
    def __init__(self, name, ip):
        self.name = name
        self.ip = ip
        self.heal()

        # `inside` takes this thread back to its namespace afterwards.
        self.namespace = own_namespace()
        with self.inside():
            checked(LIBC.unshare(CLONE_NEWNET))
            self.namespace = own_namespace()

            self.tun = os.open("/dev/net/tun", os.O_RDWR)
            fcntl.ioctl(self.tun, TUNSETIFF, struct.pack("16sH22x", b"tun0", IFF_TUN_NO_PI))
            run(
                "ip", "-batch", "-", input=f"link set lo up\nlink set tun0 up\naddress add {ip}/24 dev tun0\n"
            )

            self.dns = socket.socket(type=socket.SOCK_DGRAM)
            self.dns.bind((DNS_SERVER, 53))

    def heal(self):
        self.is_silent = False
        self.has_name = True
        self.largest_packet = 1500

    @contextlib.contextmanager
    def inside(self):
        """Sockets and processes that this thread creates meanwhile are on this host."""
        with own_namespace() as before:
            checked(LIBC.setns(self.namespace.fileno(), CLONE_NEWNET))
            try:
                yield
            finally:
                checked(LIBC.setns(before.fileno(), CLONE_NEWNET))


def checked(result):
    if result:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def own_namespace():
    return open("/proc/thread-self/ns/net")
