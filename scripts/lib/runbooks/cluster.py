"""A cluster for a drill, and the disks of its members."""

import os
import shutil
from base64 import b64encode
from pathlib import Path

from launcher.client import Client
from launcher.cluster import Cluster
from launcher.node import Flags, Node
from launcher.processes import Failure, Processes, output_of
from outages.network import PEER_PORT, Flaw, Network, address
from outages.trio import CALL_SECONDS_MAX, CLIENT_PORT
from power_cut.disk import Disk

MEGABYTE = 1_000_000


class Site(Cluster):
    """Its members use --join. They listen on free ports of the loopback address or, with a network, each in its namespace."""

    start_seconds_max = 90

    def __init__(self, processes: Processes, quorate: Path, names: list[str], flags: Flags, network: Network | None) -> None:
        super().__init__(processes, [str(quorate), "node"], [], joins=True)
        self.flags = flags
        # What a member has besides `flags`, and what its command begins with.
        self.own_flags: dict[Node, Flags] = {}
        self.wrappers: dict[Node, list[str]] = {}
        self._network = network
        self._founders = [self.add(name) for name in names]
        if network:
            processes.cleanups.append(network.mend)

    def add(self, name: str) -> Node:
        if self._network:
            member = len(self.nodes)
            node = Node(self.processes.add(name), self.processes.folder / name, CLIENT_PORT, PEER_PORT, None, address(member))
            self.wrappers[node] = self._network.enter(member)
        else:
            node = Node.on_free_ports(name, self.processes)
        node.call_seconds_max = CALL_SECONDS_MAX
        self.nodes.append(node)
        return node

    @property
    def endpoints(self) -> str:
        return ",".join(node.client_url for node in self.nodes)

    def start_all(self) -> "Site":
        for node in self.nodes:
            self.start_node(node)
        self.wait_until_ready()
        return self

    def start_node(self, node: Node, changes: Flags | None = None) -> None:
        flags = self.flags | self.own_flags.get(node, {}) | (changes or {})
        node.process.command = [*self.wrappers.get(node, []), *self.command_of(node, flags)]
        node.process.start()

    def restart(self, node: Node, changes: Flags | None = None) -> None:
        self.stop(node)
        self.start_node(node, changes)
        self.wait_for(node)

    def start_in_vain(self, node: Node) -> int | None:
        """Returns the exit code."""
        self.start_node(node)
        node.process.may_exit = True
        self.wait_until(f"{node.name} has exited", node.process.has_exited)
        return node.process.exit_code

    def replace_disk(self, node: Node) -> None:
        """What disks.md does with systemctl. The new directory is on the machine's own disk."""
        self.stop(node)
        node.data = self.processes.folder / f"{node.name}-new"
        self.start_node(node)
        self.wait_for(node)

    def start_empty(self) -> None:
        for node in self.nodes:
            self.stop(node)
            shutil.rmtree(node.data)
        for node in self.nodes:
            self.start_node(node)

    def followers(self) -> list[Node]:
        leader = self.leader()
        return [node for node in self.nodes if node is not leader]

    def give_disk(self, node: Node) -> "Volume":
        """Before the start."""
        volume = Volume(node.data, self.processes)
        node.data = volume.folder / "data"
        return volume

    def impair(self, source: Node, destination: Node, flaw: Flaw) -> None:
        if self._network is None:
            raise Failure("this cluster has no network of its own")
        self._network.impair(self.nodes.index(source), self.nodes.index(destination), flaw)

    def close_peer_port(self, node: Node) -> None:
        for other in self.nodes:
            if other is not node:
                self.impair(other, node, Flaw(drops_calls=True))

    def mend_network(self) -> None:
        if self._network:
            self._network.mend()

    def _bootstrap_flags(self) -> Flags:
        return {"join": ",".join(node.peer_url for node in self._founders), "bootstrap-expect": len(self._founders)}


class Volume(Disk):
    """A disk that can be full or stuck."""

    def __init__(self, folder: Path, processes: Processes) -> None:
        super().__init__(folder)
        self._filler = folder / "old-backups"
        self._is_frozen = False
        self._processes = processes
        self.create()
        # After the processes have ended.
        processes.cleanups.insert(0, self.unmount)

    @property
    def available_bytes(self) -> int:
        """As `df` shows them: without the blocks that ext4 keeps for root."""
        return shutil.disk_usage(self.folder).free

    def fill_as_user(self) -> None:
        with self._filler.open("ab") as filler:
            os.posix_fallocate(filler.fileno(), 0, self.available_bytes)

    def fill(self) -> None:
        """Also takes the blocks that are kept for root, as which the nodes run here."""
        with self._filler.open("ab") as filler:
            step = 1 << 28
            while step >= 4096:
                try:
                    os.posix_fallocate(filler.fileno(), os.fstat(filler.fileno()).st_size, step)
                except OSError:
                    step //= 4

    def free(self) -> None:
        self._filler.unlink()

    def free_until(self, available_bytes: int) -> None:
        while self.available_bytes < available_bytes:
            os.truncate(self._filler, self._filler.stat().st_size - MEGABYTE)

    def freeze(self) -> None:
        # Before the processes are killed, which cannot end while they wait for it.
        self._processes.cleanups.append(self.thaw)
        output_of(["fsfreeze", "--freeze", self.folder])
        self._is_frozen = True

    def thaw(self) -> None:
        if self._is_frozen:
            output_of(["fsfreeze", "--unfreeze", self.folder])
        self._is_frozen = False


def put(node: Node, key: str, size: int = 10) -> bool:
    """Whether the write was acknowledged. The value cannot be compressed."""
    return node.call("kv/put", {"key": b64encode(key.encode()).decode(), "value": b64encode(os.urandom(size)).decode()}).is_ok


def must_put(node: Node, key: str, size: int = 10) -> None:
    if not put(node, key, size):
        raise Failure(f"{node.name} has not acknowledged a write of {key}")


def member_id(node: Node) -> str:
    return f"{int(node.call('maintenance/status', {}).json()['header']['member_id']):x}"


def metric(node: Node, name: str, label: str = "") -> float:
    return metric_at(node.host, node.probe_port or node.client_port, name, label)


def metric_at(host: str, port: int, name: str, label: str = "") -> float:
    """The sum of the series that have this text in their labels. Without any, it is NaN, with which no comparison is true."""
    lines = Client(port, None, CALL_SECONDS_MAX, host).call_once("GET", "/metrics").text.splitlines()
    values = [float(line.split()[-1]) for line in lines if line.startswith((f"{name} ", f"{name}{{")) and label in line]
    return sum(values) if values else float("nan")
