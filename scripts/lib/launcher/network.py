"""A network namespace for each member, with this process's namespace as their router.

An impaired link is routed through this process, which drops, delays or paces its packets. That
needs no module of the kernel but `tun`.
"""

import fcntl
import heapq
import os
import select
import socket
import struct
import threading
import time
from dataclasses import dataclass
from itertools import count

from .processes import Processes, output_of

ROUTER = "10.64.0.1"
MEMBERS = 3
CLIENT_PORT = 2379
PEER_PORT = 2380
TUN_DEVICE = "wire"
TUNSETIFF = 0x400454CA
IFF_TUN_WITHOUT_HEADER = 0x1001
# The queue in front of a link with limited bandwidth. Later packets are dropped.
QUEUE_SECONDS_MAX = 0.2


def address(member: int) -> str:
    return f"10.64.0.{member + 11}"


@dataclass(frozen=True)
class LinkImpairment:
    """What happens to the packets from one member to another."""

    # Larger packets are dropped. The default lets all packets pass, and 0 cuts the link.
    bytes_max: int = 1 << 16
    # Whether packets to the peer port are dropped. Responses from that port still pass.
    drops_calls: bool = False
    delay_seconds: float = 0
    bytes_per_second: float = float("inf")

    def drops(self, packet: bytes) -> bool:
        # The destination port is the second field after the IPv4 header, whose length varies.
        header_bytes = (packet[0] & 0xF) * 4
        port = int.from_bytes(packet[header_bytes + 2 : header_bytes + 4], "big")
        return len(packet) > self.bytes_max or (self.drops_calls and port == PEER_PORT)


class Link:
    def __init__(self, impairment: LinkImpairment) -> None:
        self._impairment = impairment
        self._busy_until = 0.0

    def arrival(self, packet: bytes, now: float) -> float | None:
        """The time at which the packet arrives, or None if it is dropped."""
        if self._impairment.drops(packet) or self._busy_until > now + QUEUE_SECONDS_MAX:
            return None
        self._busy_until = (
            max(now, self._busy_until) + len(packet) / self._impairment.bytes_per_second
        )
        return self._busy_until + self._impairment.delay_seconds


class Network:
    """Only for a process with a network namespace of its own."""

    def __init__(self, processes: Processes, members: int = MEMBERS) -> None:
        _ip("link set lo up", f"address add {ROUTER}/32 dev lo")
        # Reverse path filtering would drop the packets that return from the TUN device.
        for setting, value in [
            ("ip_forward", "1"),
            ("conf/all/rp_filter", "0"),
            ("conf/default/rp_filter", "0"),
        ]:
            with open(f"/proc/sys/net/ipv4/{setting}", "w") as file:
                file.write(value)

        self._tun = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
        fcntl.ioctl(
            self._tun,
            TUNSETIFF,
            struct.pack("16sH22x", TUN_DEVICE.encode(), IFF_TUN_WITHOUT_HEADER),
        )
        # Routing table 100 leads to the TUN device. `impair` adds rules that send a link there.
        _ip(
            f"link set {TUN_DEVICE} up txqueuelen 10000",
            f"route add default dev {TUN_DEVICE} table 100",
        )

        self._namespaces = [self._add_namespace(member, processes) for member in range(members)]
        # By the addresses of source and destination, as in a packet.
        self._links: dict[bytes, Link] = {}
        self._rules: list[str] = []
        threading.Thread(target=self._forward_packets, daemon=True).start()

    def enter(self, member: int) -> list[str]:
        """The start of a command that runs in the namespace of a member."""
        return ["nsenter", f"--net={self._namespaces[member]}"]

    def impair(self, source: int, destination: int, impairment: LinkImpairment) -> None:
        addresses = socket.inet_aton(address(source)) + socket.inet_aton(address(destination))
        self._links[addresses] = Link(impairment)
        self._rules.append(f"iif to{source} to {address(destination)} lookup 100")
        _ip(f"rule add {self._rules[-1]}")

    def close_client_port(self, member: int) -> None:
        """Makes connections from the router's namespace to the member's client port
        fail at once.
        """
        self._rules.append(f"iif lo to {address(member)} dport {CLIENT_PORT} unreachable")
        _ip(f"rule add {self._rules[-1]}")

    def repair(self) -> None:
        while self._rules:
            _ip(f"rule delete {self._rules.pop()}")

    @staticmethod
    def _add_namespace(member: int, processes: Processes) -> str:
        holder = processes.start(f"namespace-{member}", "unshare", "--net", "sleep", "infinity")
        namespace = f"/proc/{holder.pid}/ns/net"
        processes.wait_until(
            "the namespace exists",
            lambda: os.readlink(namespace) != os.readlink("/proc/self/ns/net"),
        )

        _ip(
            f"link add name to{member} type veth peer name eth0 netns {holder.pid}",
            f"link set to{member} up",
            f"route add {address(member)} dev to{member} src {ROUTER}",
        )

        inside = [
            f"address add {address(member)}/32 dev eth0",
            "link set lo up",
            "link set eth0 up",
        ]
        for command in [*inside, f"route add default via {ROUTER} dev eth0 onlink"]:
            output_of(["nsenter", f"--net={namespace}", "ip", *command.split()])
        return namespace

    def _forward_packets(self) -> None:
        in_flight: list[tuple[float, int, bytes]] = []
        for number in count():
            wait = max(0, in_flight[0][0] - time.monotonic()) if in_flight else None
            if select.select([self._tun], [], [], wait)[0]:
                packet = os.read(self._tun, 1 << 16)
                # These bytes of an IPv4 header are the source and destination addresses.
                link = self._links.get(packet[12:20])
                if link and (arrival := link.arrival(packet, time.monotonic())):
                    heapq.heappush(in_flight, (arrival, number, packet))

            while in_flight and in_flight[0][0] <= time.monotonic():
                os.write(self._tun, heapq.heappop(in_flight)[2])


def _ip(*commands: str) -> None:
    for command in commands:
        output_of(["ip", *command.split()])
