"""Three members with default timeouts, and what can fail around them."""

import os
import socket
import threading
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from launcher.cluster import Cluster
from launcher.node import Flags, Node
from launcher.processes import Processes, output_of
from power_cut.disk import Disk

from .network import PEER_PORT, ROUTER, Network, address

MEMBERS = 3
CLIENT_PORT = 2379
CALL_SECONDS_MAX = 5


def host_name(member: int) -> str:
    return f"n{member}.outage.test"


class Names:
    """The members' names, in a hosts file. The only name server never answers. For a process with a mount namespace of its own."""

    def __init__(self, folder: Path) -> None:
        self._hosts = folder / "hosts"
        self._server = socket.socket(type=socket.SOCK_DGRAM)
        self._server.bind((ROUTER, 53))
        self.mend()
        (folder / "resolv.conf").write_text(f"nameserver {ROUTER}\n")
        for name in ["hosts", "resolv.conf"]:
            output_of(["mount", "--bind", folder / name, f"/etc/{name}"])

    def fail(self) -> None:
        self._hosts.write_text("")

    def mend(self) -> None:
        self._hosts.write_text("".join(f"{address(member)} {host_name(member)}\n" for member in range(MEMBERS)))


class LogPipe:
    """Copies a log to its file, unless it is told to stop reading."""

    def __init__(self, log: Path) -> None:
        self.path = log.with_suffix(".pipe")
        os.mkfifo(self.path)
        self._log = log
        self._is_read = threading.Event()
        self._is_read.set()
        threading.Thread(target=self._copy, daemon=True).start()

    def block(self) -> None:
        """Fills the pipe, so that the next line has to wait."""
        self._is_read.clear()
        pipe = os.open(self.path, os.O_WRONLY | os.O_NONBLOCK)
        with suppress(BlockingIOError):
            while True:
                os.write(pipe, b"\n")
        os.close(pipe)

    def mend(self) -> None:
        self._is_read.set()

    def _copy(self) -> None:
        with self.path.open("rb", buffering=0) as pipe, self._log.open("ab", buffering=0) as log:
            while self._is_read.wait() and (lines := pipe.read(1 << 16)):
                log.write(lines.lstrip(b"\n"))


class Trio(Cluster):
    def __init__(self, processes: Processes, command: list[str], network: Network, names: Names) -> None:
        nodes = [_node(member, processes) for member in range(MEMBERS)]
        super().__init__(processes, command, nodes)
        self.network = network
        self.names = names
        self.pipes: list[LogPipe] = []
        self._disks: list[Disk] = []
        self._mends: list[Callable[[], object]] = [network.mend, names.mend]
        processes.cleanups.append(self.mend)

    def give_disks(self) -> None:
        """Before the start: a file system for each member."""
        for node in self.nodes:
            disk = Disk(node.data)
            disk.create()
            # After the processes have ended.
            self.processes.cleanups.insert(0, disk.unmount)
            node.data = disk.folder / "data"
            self._disks.append(disk)

    def give_log_pipes(self) -> None:
        """Before the start: each member logs in detail, to a pipe."""
        self.pipes = [LogPipe(node.process.log) for node in self.nodes]
        self._mends.extend(pipe.mend for pipe in self.pipes)

    def let_join(self) -> None:
        """Before the start: Quorate's --join instead of a static list."""
        self._joins = True

    def stall_disk(self, member: int) -> None:
        folder = self._disks[member].folder
        output_of(["fsfreeze", "--freeze", folder])
        self._mends.append(lambda: output_of(["fsfreeze", "--unfreeze", folder]))

    def mend(self) -> None:
        while self._mends:
            self._mends.pop()()

    def start_all(self) -> None:
        for node in self.nodes:
            self.start_node(node)
        self.wait_until_ready()

    def start_node(self, node: Node, changes: Flags | None = None) -> None:
        member = self.nodes.index(node)
        flags: Flags = {"initial-advertise-peer-urls": _peer_url(member)}
        logging = []
        if self.pipes:
            flags["log-level"] = "debug"
            logging = ["sh", "-c", 'exec "$@" 2>"$0"', str(self.pipes[member].path)]
        node.process.command = [*self.network.enter(member), *logging, *self.command_of(node, flags | (changes or {}))]
        node.process.start()

    def _bootstrap_flags(self) -> Flags:
        if self._joins:
            return {"join": ",".join(map(_peer_url, range(MEMBERS))), "bootstrap-expect": MEMBERS}
        return {"initial-cluster": ",".join(f"n{member}={_peer_url(member)}" for member in range(MEMBERS))}


def _node(member: int, processes: Processes) -> Node:
    name = f"n{member}"
    return Node(processes.add(name), processes.folder / name, CLIENT_PORT, PEER_PORT, None, address(member), None, CALL_SECONDS_MAX)


def _peer_url(member: int) -> str:
    return f"http://{host_name(member)}:{PEER_PORT}"
