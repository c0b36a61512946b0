"""Starts and stops the nodes of a cluster, and finds its leader.

The demo and the tests have their launcher in Rust. This one also runs etcd and earlier releases,
without a build of this tree.
"""

import signal
import time
from collections.abc import Callable

from .node import Flags, Node, flag_arguments
from .processes import POLL_SECONDS, WAIT_SECONDS_MAX, Processes, T, require_free


class Cluster:
    start_seconds_max: float = WAIT_SECONDS_MAX
    ready_poll_seconds = POLL_SECONDS

    def __init__(
        self,
        processes: Processes,
        node_command: list[str],
        nodes: list[Node],
        *,
        joins: bool = False,
    ) -> None:
        """With `joins`, nodes get Quorate's --join instead of --initial-cluster, so that a node
        that has lost its data can rejoin.
        """
        self.processes = processes
        self.nodes = nodes
        self._node_command = node_command
        self._uses_join_flag = joins

    def arguments(self, flags: Flags) -> list[str]:
        """Converts a node's flags to command-line arguments. A subclass can add its defaults."""
        return flag_arguments(flags)

    def command_of(self, node: Node, flag_overrides: Flags | None = None) -> list[str]:
        return [
            *self._node_command,
            *self.arguments(node.flags | self._bootstrap_flags() | (flag_overrides or {})),
        ]

    def client_flags(self, without: Node | None = None) -> list[str]:
        """The flags with which Quorate's command line reaches the nodes."""
        endpoints = ",".join(node.client_url for node in self.nodes if node is not without)
        credentials = self.nodes[0].credentials
        return flag_arguments(
            {"endpoints": endpoints, **(credentials.flags if credentials else {})}
        )

    def start(self, flag_overrides: Flags | None = None) -> float:
        """Starts all nodes, and returns the seconds until they are ready."""
        # All ports are checked before any node starts, because a node calls its peers at once, and
        # must not reach an unrelated program.
        for node in self.nodes:
            require_free(node.host, node.client_port, node.peer_port)

        started = time.monotonic()
        for node in self.nodes:
            self.start_node(node, flag_overrides)
        self.wait_until_ready()
        return time.monotonic() - started

    def start_node(self, node: Node, flag_overrides: Flags | None = None) -> None:
        require_free(node.host, node.client_port, node.peer_port)
        node.process.command = self.command_of(node, flag_overrides)
        node.process.start()

    def stop(self, node: Node) -> None:
        node.process.may_exit = True
        node.process.send(signal.SIGTERM)
        self.processes.wait_until(f"{node.name} has stopped", node.process.has_exited)

    def kill(self) -> None:
        for node in self.nodes:
            node.process.kill()

    def wait_until_ready(self) -> None:
        for node in self.nodes:
            self.wait_for(node)

    def wait_for(self, node: Node) -> None:
        self.wait_until(f"{node.name} is ready", node.is_ready)

    def wait_until(self, description: str, is_true: Callable[[], bool]) -> None:
        self.poll(description, is_true, bool)

    def poll(
        self, description: str, get_answer: Callable[[], T], is_final: Callable[[T], object]
    ) -> T:
        """Waits for as long as a start may take.

        A failure quotes the logs, because they may be deleted with the data.
        """

        def log_excerpts(_answer: T) -> str:
            return "".join(f"\n{node.name}:\n{node.process.last_lines()}" for node in self.nodes)

        return self.processes.poll(
            description,
            get_answer,
            is_final,
            self.ready_poll_seconds,
            self.start_seconds_max,
            log_excerpts,
        )

    def is_leader(self, node: Node) -> bool:
        return node.is_leader()

    def leader(self) -> Node:
        return self.poll(
            "there is one leader",
            lambda: list(filter(self.is_leader, self.nodes)),
            lambda leaders: len(leaders) == 1,
        )[0]

    def other_than(self, node: Node) -> Node:
        return next(other for other in self.nodes if other is not node)

    def _bootstrap_flags(self) -> Flags:
        if self._uses_join_flag:
            return {
                "join": ",".join(node.peer_url for node in self.nodes),
                "bootstrap-expect": len(self.nodes),
            }
        return {
            "initial-cluster": ",".join(f"{node.name}={node.peer_url}" for node in self.nodes),
            "initial-cluster-state": "new",
        }
