"""The commands of nodes, and starts that fail. scripts/kubernetes runs real clusters."""

import socket
import unittest
from pathlib import Path

from launcher import membership
from launcher.cluster import Cluster
from launcher.node import Credentials, Node
from launcher.processes import HOST, Failure, Processes, WaitTimeout, temporary_processes


class Commands(unittest.TestCase):
    def cluster(self, credentials: Credentials | None = None, joins: bool = False) -> Cluster:
        processes = Processes(Path("work"))
        return Cluster(
            processes,
            ["node"],
            [Node.on_fixed_ports(number, processes, credentials) for number in (1, 2)],
            joins=joins,
        )

    def test_a_change_replaces_a_flag(self) -> None:
        # A change is a flag for one start of a node, which overrides its usual flags.
        cluster = self.cluster()
        command = cluster.command_of(cluster.nodes[1], membership.EXISTING_CLUSTER_FLAGS)
        expected = [
            "--initial-cluster=n1=http://127.0.0.1:21080,n2=http://127.0.0.1:22080",
            "--initial-cluster-state=existing",
        ]
        self.assertEqual(
            [word for word in command if word.startswith("--initial-cluster")], expected
        )

    def test_a_node_that_joins_has_no_static_list(self) -> None:
        cluster = self.cluster(joins=True)
        command = " ".join(cluster.command_of(cluster.nodes[0]))
        self.assertIn(
            "--join=http://127.0.0.1:21080,http://127.0.0.1:22080 --bootstrap-expect=2", command
        )
        self.assertNotIn("--initial-cluster", command)

    def test_a_client_gets_its_certificate_and_can_avoid_a_node(self) -> None:
        cluster = self.cluster(Credentials(ca=Path("a"), cert=Path("b"), key=Path("c")))
        expected = ["--endpoints=https://127.0.0.1:22079", "--cacert=a", "--cert=b", "--key=c"]
        self.assertEqual(cluster.client_flags(without=cluster.nodes[0]), expected)


class FailedStarts(unittest.TestCase):
    def cluster_running(self, processes: Processes, script: str) -> Cluster:
        return Cluster(
            processes,
            ["sh", "-c", script],
            [Node.on_free_ports(name, processes) for name in ("a", "b")],
        )

    def test_nothing_starts_if_a_port_is_taken(self) -> None:
        with temporary_processes("test") as processes:
            cluster = self.cluster_running(processes, "true")
            port = cluster.nodes[1].peer_port
            with socket.create_server((HOST, port)):
                self.assertRaisesRegex(Failure, f"cannot use port {port}", cluster.start)
            self.assertEqual(list(processes.folder.iterdir()), [])

    def test_an_exit_ends_the_wait_with_the_log(self) -> None:
        with temporary_processes("test") as processes:
            self.assertRaisesRegex(
                Failure,
                "exited with code 3:\nno disk",
                self.cluster_running(processes, "echo no disk; exit 3").start,
            )

    def test_nodes_that_hang_are_not_left_behind(self) -> None:
        with (
            self.assertRaisesRegex(WaitTimeout, "until a is ready"),
            temporary_processes("test") as processes,
        ):
            cluster = self.cluster_running(processes, "exec sleep 600")
            cluster.start_seconds_max = 0
            cluster.start()
        self.assertTrue(all(node.process.has_exited() for node in cluster.nodes))
        self.assertFalse(processes.folder.exists())
