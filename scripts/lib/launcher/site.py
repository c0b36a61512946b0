"""A site is one cluster with its processes, disks and links, on which faults and operators act."""

import shutil
import signal
from collections.abc import Callable
from typing import Any, TypeVar

from .client import Response
from .cluster import Cluster
from .disk import Disk
from .network import CLIENT_PORT, PEER_PORT, LinkImpairment, Network, member_address
from .node import CALL_SECONDS_MAX, Flags, Node
from .processes import Failure, Processes, require_free

Self = TypeVar("Self", bound="Site")


class Site(Cluster):
    """Nodes listen on free ports of the loopback address or, with a network, each in
    its namespace.
    """

    call_seconds_max: float = CALL_SECONDS_MAX

    def __init__(
        self,
        processes: Processes,
        node_command: list[str],
        names: list[str],
        network: Network | None = None,
    ) -> None:
        super().__init__(processes, node_command, [])
        # Flags and command prefixes take effect at a node's next start. `flags` is for all nodes.
        self.flags: Flags = {}
        self.flags_by_node: dict[Node, Flags] = {}
        self.command_prefixes: dict[Node, list[str]] = {}
        self.disks: dict[Node, Disk] = {}
        self._network = network
        # The nodes with which the cluster is created, without those that are added later.
        self._initial_nodes = [self.add(name) for name in names]
        processes.cleanups.append(self.repair)

    def add(self, name: str) -> Node:
        if self._network:
            member = len(self.nodes)
            node = Node(
                self.processes.add(name),
                self.processes.folder / name,
                CLIENT_PORT,
                PEER_PORT,
                credentials=None,
                host=member_address(member),
            )
            self.command_prefixes[node] = self._network.command_prefix(member)
        else:
            node = Node.on_free_ports(name, self.processes)

        node.call_seconds_max = self.call_seconds_max
        self.nodes.append(node)
        return node

    @property
    def endpoints(self) -> str:
        return ",".join(node.client_url for node in self.nodes)

    def followers(self) -> list[Node]:
        leader = self.leader()
        return [node for node in self.nodes if node is not leader]

    def call_with_retries(
        self, node: Node, method: str, request: object, is_final: Callable[[Response], bool]
    ) -> Any:
        """Makes a call that must succeed, and returns the JSON of its response.

        Retries after errors that a start or an election can cause, unless `is_final` is true for
        the response.
        """
        description = f"{node.name} answers {method}"
        response = self.poll(
            description,
            lambda: node.call(method, request),
            lambda response: not response.is_outage or is_final(response),
        )

        if not response.is_ok:
            raise Failure(f"{description} with {response}")
        return response.json()

    def start_all_without_waiting(self) -> None:
        """Starts all nodes without waiting, since a standby never becomes ready."""
        for node in self.nodes:
            self.start_node(node)

    def start_all(self: Self) -> Self:  # noqa: PYI019 - typing.Self needs Python 3.11
        self.start_all_without_waiting()
        self.wait_until_ready()
        return self

    def start_node(self, node: Node, flag_overrides: Flags | None = None) -> None:
        if not self._network:
            require_free(node.host, node.client_port, node.peer_port)
        flags = self.flags | self.flags_by_node.get(node, {}) | (flag_overrides or {})
        node.process.command = [*self.command_prefixes.get(node, []), *self.command_of(node, flags)]
        node.process.start()

    def restart(self, node: Node, flag_overrides: Flags | None = None) -> None:
        self.stop(node)
        self.start_node(node, flag_overrides)
        self.wait_for(node)

    def crash(self, node: Node) -> None:
        """Kills a node, and starts it again at once."""
        node.process.kill()
        self.start_node(node)

    def stop_all(self, is_one_at_a_time: bool = False) -> None:
        if not is_one_at_a_time:
            self._signal_all(signal.SIGTERM)
        for node in self.nodes:
            if is_one_at_a_time:
                self.stop(node)
            self.wait_until(f"{node.name} has stopped", node.process.has_exited)

    def kill(self) -> None:
        # All get the signal first. Otherwise the others would keep running while this waits for the
        # first one to exit.
        self._signal_all(signal.SIGKILL)
        super().kill()

    def wipe(self) -> None:
        self.kill()
        for node in self.nodes:
            if node.data.exists():
                shutil.rmtree(node.data)

    def attach_loop_disk(self, node: Node) -> Disk:
        """Gives a node that has not started yet a file system of its own."""
        disk = self.disks[node] = Disk(self.processes.folder / f"{node.name}-disk", self.processes)
        node.data = disk.folder / node.name
        return disk

    def attach_loop_disks(self) -> None:
        for node in self.nodes:
            self.attach_loop_disk(node)

    def impair(self, source: Node, destination: Node, impairment: LinkImpairment) -> None:
        if self._network is None:
            raise Failure("this cluster has no network of its own")
        self._network.impair(self.nodes.index(source), self.nodes.index(destination), impairment)

    def impair_links(
        self, node: Node, impairment: LinkImpairment, peer: Node | None = None
    ) -> None:
        """Impairs both directions between a node and one peer, or else all its peers."""
        for other in [peer] if peer else self.nodes:
            if other is not node:
                self.impair(other, node, impairment)
                self.impair(node, other, impairment)

    def cut_links(self, node: Node, peer: Node | None = None) -> None:
        self.impair_links(node, LinkImpairment(bytes_max=0), peer)

    def close_peer_port(self, node: Node) -> None:
        for other in self.nodes:
            if other is not node:
                self.impair(other, node, LinkImpairment(drops_peer_requests=True))

    def repair(self) -> None:
        """Thaws all disks, and restores all links."""
        for disk in self.disks.values():
            disk.thaw()
        if self._network:
            self._network.repair()

    def _signal_all(self, signal_number: signal.Signals) -> None:
        for node in self.nodes:
            node.process.may_exit = True
            node.process.send(signal_number)
