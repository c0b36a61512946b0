"""The servers of the drill, and what happens to them over the years.

The first node, balancer and web app are never restarted, so that a leak in memory adds up. The
second of each kind is killed again and again, and keeps its files. The third node is replaced.
"""

import itertools
import json
import os
import shutil
import ssl
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

from failover.commands import Commands
from launcher import membership
from launcher.certificates import node_tls_flags, server_tls_flags
from launcher.client import Client, tls_context
from launcher.cluster import Cluster
from launcher.node import CALL_SECONDS_MAX, Credentials, Flags, Node, flag_arguments
from launcher.processes import HOST, Process, Processes, output_of, stdout_of
from upgrade.clients import Session, password_of
from upgrade.system import commands_to_enable_authentication

from .clock import JumpingClock

NODE_COUNT = 3
POLL_SECONDS = 0.01
# X509_V_FLAG_NO_CHECK_TIME, for which Python has no name.
IGNORE_VALIDITY_PERIOD = 0x200000


class FutureCredentials(Credentials):
    """For this script, whose own clock does not jump."""

    @cached_property
    def context(self) -> ssl.SSLContext:
        context = tls_context(self.ca, self.cert, self.key)
        context.verify_flags |= IGNORE_VALIDITY_PERIOD
        return context


@dataclass(frozen=True)
class Server:
    process: Process
    # Serves /readyz and /metrics without TLS.
    probe_port: int

    def get(self, path: str) -> str | None:
        response = Client(self.probe_port, None, CALL_SECONDS_MAX).call_once("GET", path)
        return response.text if response.is_ok else None


class System:
    def __init__(
        self, processes: Processes, program: Path, clock: JumpingClock, settings: Flags
    ) -> None:
        self.processes = processes
        self.directories = {
            name: processes.folder / name for name in ("data", "backups", "archive", "tmp")
        }
        for directory in self.directories.values():
            directory.mkdir(mode=0o700)

        environment = os.environ | clock.environment
        self.commands = Commands(program, processes, environment)
        self._environment = environment | {"TMPDIR": str(self.directories["tmp"])}
        self._settings = settings
        self._certs = processes.folder / "certs"
        self._node_numbers = itertools.count(1)

        self.cluster = Cluster(processes, [str(program), "node"], [], joins=True)
        self.cluster.ready_poll_seconds = POLL_SECONDS
        self.balancers: list[Server] = []
        self.web_apps: list[Server] = []
        # Those of the first balancer, which the load uses.
        self.store_port = processes.reserve_port()
        self.web_port = processes.reserve_port()

    def start(self) -> None:
        self.renew_certificates()
        for _ in range(NODE_COUNT):
            self._add_node()
        for node in self.cluster.nodes:
            self.cluster.start_node(node, self._node_flags())
        self.cluster.wait_until_ready()
        for words in commands_to_enable_authentication():
            self.run(*words)

        reserve_port = self.processes.reserve_port
        self._start_balancer(self.store_port, self.web_port)
        self._start_balancer(reserve_port(), reserve_port())
        self._start_web_app()
        self._start_web_app()
        for server in [*self.web_apps, *self.balancers]:
            self._wait_until_ready(server)

    @property
    def nodes(self) -> list[Server]:
        return [_server_of(node) for node in self.cluster.nodes]

    def run(self, *words: str) -> str:
        """Runs a command as root, which must succeed."""
        return output_of(self._root_command(*words), self.commands.environment)

    def run_for_json(self, *words: str) -> Any:
        """Like `run`, but parses the standard output, without warnings and progress."""
        command = self._root_command(*words, "-w", "json")
        return json.loads(stdout_of(command, env=self.commands.environment))

    def _root_command(self, *words: str) -> list[str]:
        return [str(self.commands.program), *words, *self.cluster.client_flags()]

    def status(self) -> dict[str, Any]:
        return self.commands.status(self.cluster.client_flags())

    def store_session(self, user: str) -> Session:
        return Session(self.store_port, self._anonymous.context, user)

    def form_session(self) -> Session:
        return Session(self.web_port, self._anonymous.context)

    def renew_certificates(self) -> None:
        """The operator's yearly task. Clients that connect later use the new certificates."""
        command = [str(self.commands.program), "certs", str(self._certs), f"--host={HOST}"]
        output_of(command, self.commands.environment)

        self._root = FutureCredentials.from_folder(self._certs, "user-root")
        # This certificate has no common name, so it identifies no user.
        self._anonymous = FutureCredentials.from_folder(self._certs, "client")
        for node in self.cluster.nodes:
            node.credentials = self._root

    def elect(self, count: int) -> None:
        """Passes the leadership from node to node."""
        nodes = self.cluster.nodes
        member_ids = {node: int(node.member_id(), 16) for node in nodes}
        clients = {node: node.client() for node in nodes}

        leader = self.cluster.leader()
        for _ in range(count):
            successor = nodes[(nodes.index(leader) + 1) % len(nodes)]
            request = {"targetID": str(member_ids[successor])}
            response = clients[leader].call("POST", "/v3/maintenance/transfer-leadership", request)
            # An election of the cluster's own can come in between.
            leader = successor if response.is_ok else self.cluster.leader()

        for client in clients.values():
            client.close()

    def crash(self, server: Server) -> None:
        """Kills a server, and starts it again."""
        server.process.kill()
        server.process.start()
        self._wait_until_ready(server)

    def replace_last_node(self) -> None:
        """Scales up and down if nodes leave by themselves, and else replaces a dead machine."""
        old = self.cluster.nodes[-1]
        leaves_by_itself = "leave-on-terminate" in self._settings
        if not leaves_by_itself:
            old.process.kill()

        new = self._add_node()
        self.cluster.start_node(new, self._node_flags())
        self.cluster.wait_for(new)

        if leaves_by_itself:
            self.processes.wait_until(f"{new.name} is healthy", lambda: self._is_healthy(new))
            self.cluster.stop(old)
        else:
            membership.remove(self.cluster, old)
            shutil.rmtree(old.data)
        self.cluster.nodes.remove(old)
        membership.wait_until_all_agree(self.cluster)

    def _is_healthy(self, node: Node) -> bool:
        members = self.status().get("members", [])
        return any((each["name"], each["health"]) == (node.name, "healthy") for each in members)

    def _add_node(self) -> Node:
        node = Node.on_free_ports(f"n{next(self._node_numbers)}", self.processes, self._root)
        data = self.directories["data"]
        node.data = data if "shared-data-dir" in self._settings else data / node.name
        node.process.env = self._environment
        self.cluster.nodes.append(node)
        return node

    def _node_flags(self) -> Flags:
        return {
            **self._settings,
            **node_tls_flags(self._certs),
            "client-crl-file": self._certs / "client-crl.pem",
            "peer-crl-file": self._certs / "peer-crl.pem",
            "backup-dir": self.directories["backups"],
            "archive": self.directories["archive"].as_uri(),
        }

    def _start_balancer(self, store_port: int, web_port: int) -> None:
        stats_port = self.processes.reserve_port()
        flags = {
            **server_tls_flags(self._certs),
            "client-crl-file": self._certs / "client-crl.pem",
            "listen-client": f"{HOST}:{store_port}",
            "listen-http": f"{HOST}:{web_port}",
            "listen-stats": f"{HOST}:{stats_port}",
            "seed": ",".join(node.client_url for node in self.cluster.nodes[:-1]),
            "web-service": "webapp",
            "user": f"balancer:{password_of('balancer')}",
            **{f"backend-{flag}": file for flag, file in self._anonymous.flags.items()},
        }
        self._start_server(self.balancers, "balancer", flags, stats_port)

    def _start_web_app(self) -> None:
        port = self.processes.reserve_port()
        flags = {
            "listen": f"{HOST}:{port}",
            "advertise": f"http://{HOST}:{port}",
            "host-name": f"web{len(self.web_apps) + 1}",
            "endpoints": f"https://{HOST}:{self.store_port}",
            "user": f"webapp:{password_of('webapp')}",
            **self._anonymous.flags,
        }
        self._start_server(self.web_apps, "web", flags, port)

    def _start_server(self, pool: list[Server], command: str, flags: Flags, port: int) -> None:
        words = [self.commands.program, command, *flag_arguments(flags)]
        process = self.processes.start(f"{command}{len(pool) + 1}", *words, **self._environment)
        pool.append(Server(process, port))

    def _wait_until_ready(self, server: Server) -> None:
        self.processes.wait_until(
            f"{server.process.name} is ready",
            lambda: server.get("/readyz") is not None,
            POLL_SECONDS,
        )


def _server_of(node: Node) -> Server:
    assert node.probe_port
    return Server(node.process, node.probe_port)
