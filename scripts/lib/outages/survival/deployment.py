"""Three members of etcd or Quorate, with the proxy, certificates and users of a `Setup`."""

import json
import math
import socket
import subprocess
from dataclasses import dataclass
from typing import Any

from launcher import binaries, membership
from launcher.client import Client
from launcher.network import CLIENT_PORT, MEMBER_COUNT, ROUTER_ADDRESS, Network, member_address
from launcher.node import Credentials, Flags, Node, flag_arguments
from launcher.processes import Failure, Processes, output_of
from launcher.site import Site

PASSWORD = "secret"
PROBE_PORT = 2381
STATS_PORT = 8404
# One outage adds a member.
MEMBERS_MAX = MEMBER_COUNT + 1
GATEWAY_RETRY_SECONDS = 0.2
# For --untimed, which is meant for a busy machine. There, the TLS handshakes of an unoptimized
# build take longer than the default timeouts.
UNTIMED_NODE_FLAGS: Flags = {"heartbeat-interval": 250, "election-timeout": 2500}
UNTIMED_BALANCER_FLAGS: Flags = {
    "check-interval": "1s",
    "check-timeout": "10s",
    "connect-timeout": "10s",
}


@dataclass(frozen=True)
class Setup:
    # Whether clients connect to Quorate's balancer or `etcd gateway`, instead of a follower.
    has_proxy: bool
    # Whether clients use TLS with certificates, and log in with passwords.
    is_secure: bool


SETUPS = {
    "direct": Setup(has_proxy=False, is_secure=False),
    "direct-tls": Setup(has_proxy=False, is_secure=True),
    "balancer": Setup(has_proxy=True, is_secure=False),
    "balancer-tls": Setup(has_proxy=True, is_secure=True),
}


class Deployment(Site):
    start_seconds_max = 90
    # Some waits read the metrics of all members, which is expensive.
    ready_poll_seconds = 0.5

    def __init__(self, processes: Processes, setup: Setup, is_etcd: bool, is_timed: bool) -> None:
        """Without `is_timed`, timeouts are longer, and peer connections do not use TLS."""
        self._is_timed = is_timed
        self.setup = setup
        self.is_etcd = is_etcd
        self.etcd = binaries.etcd()
        self.network = Network(processes, MEMBERS_MAX)
        # The build that the scripts in scripts/chaos run, which may be unoptimized.
        self._quorate = binaries.quorate_for_chaos()
        self._certs = processes.folder / "certs"
        self.credentials = self._credentials("client") if setup.is_secure else None

        command = [str(self.etcd)] if is_etcd else [str(self._quorate), "node"]
        super().__init__(
            processes, command, [f"n{member}" for member in range(MEMBER_COUNT)], self.network
        )

    def add(self, name: str) -> Node:
        node = super().add(name)
        node.credentials = self.credentials
        node.has_plain_peer_port = not self._is_timed
        node.probe_port = PROBE_PORT
        return node

    def deploy(self) -> None:
        if self.setup.is_secure:
            self._create_certificates()
        if not self._is_timed:
            self.flags |= UNTIMED_NODE_FLAGS
        self.start_all()

        self.etcdctl("role add app")
        if self.setup.is_secure:
            self._enable_users()
        if self.setup.has_proxy:
            self._start_proxy()
        self.wait_until_serving()

    def restrict_gateway_to(self, target: Node) -> None:
        """Makes `etcd gateway` connect only to `target`, until the next repair.

        The gateway assigns connections in turn, so a third of the clients would escape a fault by
        luck. A client only counts as surviving on etcd if it does so at a member that the fault
        hits.
        """
        if self.is_etcd and self.setup.has_proxy:
            for member, node in enumerate(self.nodes):
                if node is not target:
                    self.network.close_client_port(member)

    def add_member(self) -> Node:
        node = self.add(f"n{len(self.nodes)}")
        command = f"member add {node.name} --peer-urls={node.peer_url}"
        # etcd refuses changes in the first seconds after a start.
        self.processes.poll(
            f"{node.name} is added",
            lambda: self._run_etcdctl(command, self.nodes[0]),
            is_final=lambda completed: completed.returncode == 0,
            poll_seconds=membership.RETRY_SECONDS,
            seconds_max=self.start_seconds_max,
            explain=lambda completed: f": {completed.stderr}",
        )

        self.start_node(node, membership.EXISTING_CLUSTER_FLAGS)
        return node

    def etcdctl(self, command: str, stdin: str = "", node: Node | None = None) -> str:
        """Runs a command that must succeed, as root and without the proxy."""
        completed = self._run_etcdctl(command, node or self.nodes[0], stdin)
        if completed.returncode != 0:
            raise Failure(f"etcdctl {command} failed: {completed.stderr}")
        return completed.stdout

    def etcdctl_json(self, command: str) -> Any:
        return json.loads(self.etcdctl(f"{command} --write-out=json"))

    def has_range_stream(self) -> bool:
        if not self.is_etcd:
            return True

        major_and_minor = binaries.version_of_etcd(self.etcd).split(".")[:2]
        return [int(part) for part in major_and_minor] >= [3, 7]

    def count_watches(self) -> int:
        watches = sum(node.metric("etcd_debugging_mvcc_watcher_total") for node in self.nodes)
        if math.isnan(watches):
            raise Failure("a member does not count its watches")
        return int(watches)

    def is_leader(self, node: Node) -> bool:
        return node.metric("etcd_server_is_leader") == 1

    def wait_for(self, node: Node) -> None:
        self._wait_for_health(node.name, node.host, PROBE_PORT, credentials=None)

    def wait_until_listening(self, node: Node) -> None:
        self.wait_until(f"{node.name} listens", lambda: _is_listening(node))

    def wait_until_serving(self) -> None:
        self.wait_until_ready()
        if self.setup.has_proxy:
            self._wait_for_health("the proxy", ROUTER_ADDRESS, CLIENT_PORT, self.credentials)

    def wait_until_balancer_uses_all_members(self) -> None:
        """Does nothing for `etcd gateway`, which never learns of new members."""
        if self.setup.has_proxy and not self.is_etcd:
            stats = Client(
                STATS_PORT, tls=None, timeout_seconds=self.call_seconds_max, host=ROUTER_ADDRESS
            )
            self.wait_until(
                "the balancer uses all members",
                lambda: stats.metric("quorate_lb_usable_backends") == len(self.nodes),
            )

    def _wait_for_health(
        self, name: str, host: str, port: int, credentials: Credentials | None
    ) -> None:
        # etcd 3.5.1 has no /readyz.
        tls = credentials.context if credentials else None
        client = Client(port, tls, self.call_seconds_max, host)
        self.wait_until(f"{name} is healthy", lambda: client.call_once("GET", "/health").is_ok)

    def _run_etcdctl(
        self, command: str, node: Node, stdin: str = ""
    ) -> subprocess.CompletedProcess[str]:
        flags: Flags = {
            "endpoints": node.client_url,
            "command-timeout": "60s",
            "dial-timeout": "60s",
        }
        if self.setup.is_secure:
            flags |= self._credentials("user-root").flags

        # etcdctl runs in the member's network namespace, where `restrict_gateway_to` has no effect.
        arguments = [
            *self.command_prefixes[node],
            str(self.etcd.with_name("etcdctl")),
            *flag_arguments(flags),
            *command.split(),
        ]
        return subprocess.run(
            arguments,
            input=stdin,
            capture_output=True,
            text=True,
            timeout=self.start_seconds_max,
            check=False,
        )

    def _credentials(self, name: str) -> Credentials:
        return Credentials(
            self._certs / "client-ca.pem",
            self._certs / f"{name}.pem",
            self._certs / f"{name}-key.pem",
        )

    def _server_flags(self) -> Flags:
        server = self._credentials("server")
        return {"trusted-ca-file": server.ca, "cert-file": server.cert, "key-file": server.key}

    def _create_certificates(self) -> None:
        hosts = [ROUTER_ADDRESS, *map(member_address, range(MEMBERS_MAX))]
        output_of([self._quorate, "certs", self._certs, "--host", ",".join(hosts)])

        # The bcrypt cost is the lowest possible, because dozens of clients log in at once.
        self.flags |= self._server_flags() | {"client-cert-auth": "true", "bcrypt-cost": 4}
        if self._is_timed:
            self.flags |= {
                "peer-client-cert-auth": "true",
                "peer-trusted-ca-file": self._certs / "peer-ca.pem",
                "peer-cert-file": self._certs / "peer.pem",
                "peer-key-file": self._certs / "peer-key.pem",
            }
        if self.is_etcd:
            # etcd's JSON gateway is a client of its own gRPC server.
            client = self._credentials("client")
            self.flags |= {"client-cert-file": client.cert, "client-key-file": client.key}

    def _enable_users(self) -> None:
        self.etcdctl("role grant-permission app readwrite / --prefix")
        for user in ["root", "app"]:
            self.etcdctl(f"user add {user}:{PASSWORD}")
            self.etcdctl(f"user grant-role {user} {user}")
        self.etcdctl("auth enable")

    def _start_proxy(self) -> None:
        # The proxy runs in this process's network namespace, which is the members' router.
        listen = f"{ROUTER_ADDRESS}:{CLIENT_PORT}"
        if self.is_etcd:
            flags: Flags = {
                "listen-addr": listen,
                "endpoints": self.endpoints,
                "retry-delay": f"{GATEWAY_RETRY_SECONDS}s",
            }
            self.processes.start("gateway", self.etcd, "gateway", "start", *flag_arguments(flags))
            return

        flags = {
            "listen-client": listen,
            "listen-stats": f"{ROUTER_ADDRESS}:{STATS_PORT}",
            "seed": self.endpoints,
        }
        if not self._is_timed:
            flags |= UNTIMED_BALANCER_FLAGS
        if self.credentials:
            flags |= self._server_flags() | {"user": f"app:{PASSWORD}"}
            flags |= {f"backend-{name}": file for name, file in self.credentials.flags.items()}
        self.processes.start("balancer", self._quorate, "balancer", *flag_arguments(flags))


def _is_listening(node: Node) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex((node.host, node.client_port)) == 0
