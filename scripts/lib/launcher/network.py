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

ROUTER_ADDRESS = "10.64.0.1"
MEMBER_COUNT = 3
CLIENT_PORT = 2379
PEER_PORT = 2380
TUN_DEVICE = "wire"
TUNSETIFF = 0x400454CA
IFF_TUN_WITHOUT_HEADER = 0x1001
# A link with limited bandwidth drops a packet that would have to queue for longer than this.
QUEUE_SECONDS_MAX = 0.2


def member_address(member: int) -> str:
    return f"10.64.0.{member + 11}"


@dataclass(frozen=True)
class LinkImpairment:
    """What happens to the packets from one member to another."""

    # Larger packets are dropped. The default lets all packets pass, and 0 cuts the link.
    bytes_max: int = 1 << 16
    # Whether packets to the peer port are dropped. Responses from that port still pass.
    drops_peer_requests: bool = False
    delay_seconds: float = 0
    bytes_per_second: float = float("inf")

    def drops(self, packet: bytes) -> bool:
        # The destination port is the second field after the IPv4 header, whose length varies.
        header_bytes = (packet[0] & 0xF) * 4
        port = int.from_bytes(packet[header_bytes + 2 : header_bytes + 4], "big")
        return len(packet) > self.bytes_max or (self.drops_peer_requests and port == PEER_PORT)


class Link:
    def __init__(self, impairment: LinkImpairment) -> None:
        self._impairment = impairment
        self._busy_until = 0.0

    def schedule_arrival(self, packet: bytes, now: float) -> float | None:
        """The time at which the packet arrives, or None if it is dropped."""
        if self._impairment.drops(packet) or self._busy_until > now + QUEUE_SECONDS_MAX:
            return None
        self._busy_until = (
            max(now, self._busy_until) + len(packet) / self._impairment.bytes_per_second
        )
        return self._busy_until + self._impairment.delay_seconds


class Network:
    """Changes routes and kernel settings, so the process must be in its own network namespace."""

    def __init__(self, processes: Processes, members: int = MEMBER_COUNT) -> None:
        _run_ip("link set lo up", f"address add {ROUTER_ADDRESS}/32 dev lo")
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
        _run_ip(
            f"link set {TUN_DEVICE} up txqueuelen 10000",
            f"route add default dev {TUN_DEVICE} table 100",
        )

        self._namespaces = [self._add_namespace(member, processes) for member in range(members)]
        # The impaired links. A key is the source and destination address, as in an IPv4 header.
        self._links: dict[bytes, Link] = {}
        self._rules: list[str] = []
        threading.Thread(target=self._forward_packets, daemon=True).start()

    def command_prefix(self, member: int) -> list[str]:
        """The start of a command that runs in the namespace of a member."""
        return ["nsenter", f"--net={self._namespaces[member]}"]

    def impair(self, source: int, destination: int, impairment: LinkImpairment) -> None:
        addresses = socket.inet_aton(member_address(source)) + socket.inet_aton(
            member_address(destination)
        )
        self._links[addresses] = Link(impairment)
        self._rules.append(f"iif to{source} to {member_address(destination)} lookup 100")
        _run_ip(f"rule add {self._rules[-1]}")

    def close_client_port(self, member: int) -> None:
        """Makes connections from the router's namespace to the member's client port
        fail at once.
        """
        self._rules.append(f"iif lo to {member_address(member)} dport {CLIENT_PORT} unreachable")
        _run_ip(f"rule add {self._rules[-1]}")

    def repair(self) -> None:
        while self._rules:
            _run_ip(f"rule delete {self._rules.pop()}")

    @staticmethod
    def _add_namespace(member: int, processes: Processes) -> str:
        # A namespace exists only while a process is in it.
        holder = processes.start(f"namespace-{member}", "unshare", "--net", "sleep", "infinity")
        namespace = f"/proc/{holder.pid}/ns/net"
        processes.wait_until(
            "the namespace exists",
            lambda: os.readlink(namespace) != os.readlink("/proc/self/ns/net"),
        )

        _run_ip(
            f"link add name to{member} type veth peer name eth0 netns {holder.pid}",
            f"link set to{member} up",
            f"route add {member_address(member)} dev to{member} src {ROUTER_ADDRESS}",
        )

        interface_commands = [
            f"address add {member_address(member)}/32 dev eth0",
            "link set lo up",
            "link set eth0 up",
        ]
        for command in [
            *interface_commands,
            f"route add default via {ROUTER_ADDRESS} dev eth0 onlink",
        ]:
            output_of(["nsenter", f"--net={namespace}", "ip", *command.split()])
        return namespace

    def _forward_packets(self) -> None:
        # A heap of (arrival time, sequence number, packet). The number keeps ties in order.
        in_flight: list[tuple[float, int, bytes]] = []
        for sequence_number in count():
            timeout_seconds = max(0, in_flight[0][0] - time.monotonic()) if in_flight else None
            if select.select([self._tun], [], [], timeout_seconds)[0]:
                packet = os.read(self._tun, 1 << 16)
                # These bytes of an IPv4 header are the source and destination addresses.
                link = self._links.get(packet[12:20])
                if link and (arrival := link.schedule_arrival(packet, time.monotonic())):
                    heapq.heappush(in_flight, (arrival, sequence_number, packet))

            while in_flight and in_flight[0][0] <= time.monotonic():
                _, _, packet = heapq.heappop(in_flight)
                os.write(self._tun, packet)


def _run_ip(*commands: str) -> None:
    for command in commands:
        output_of(["ip", *command.split()])
