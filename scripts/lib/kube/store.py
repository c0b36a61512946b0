"""The cluster below Kubernetes: kubeadm's flags and certificates, and what kubeadm and operators do
to its members.
"""

import shutil
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from launcher import membership
from launcher.client import Client
from launcher.cluster import Cluster
from launcher.node import CALL_SECONDS_MAX, Credentials, Flags, Node, flag_arguments
from launcher.processes import HOST, Processes, output_of

from .kubeadm import Kubeadm


@dataclass(frozen=True)
class StoreKind:
    """One of the stores that are compared: etcd, Quorate, or Quorate behind its balancer."""

    name: str
    title: str
    node_command: list[str]
    # The section `etcd` of kubeadm's configuration. kubeadm chooses flags by the version in it.
    kubeadm_etcd: dict[str, object]
    # The program whose balancer stands between API server and nodes, or None for no balancer.
    balancer: Path | None = None


class Store(Cluster):
    def __init__(
        self,
        kind: StoreKind,
        kubeadm: Kubeadm,
        processes: Processes,
        size: int = 3,
        name: str = "node",
    ) -> None:
        self.kind = kind
        self._kubeadm = kubeadm
        self._pki = pki = kubeadm.pki / "etcd"
        self._credentials = Credentials(
            pki / "ca.crt", pki / "healthcheck-client.crt", pki / "healthcheck-client.key"
        )
        nodes = [
            Node.on_free_ports(f"{name}-{number + 1}", processes, self._credentials)
            for number in range(size)
        ]
        super().__init__(processes, kind.node_command, nodes)

    def arguments(self, flags: Flags) -> list[str]:
        return self._kubeadm.flags("etcd", flags)

    def start_for_api_server(self) -> list[str]:
        """Starts a new cluster, and returns the URLs for the API server."""
        self.start()
        if self.kind.balancer:
            return [self._start_balancer(self.kind.balancer)]
        return [node.client_url for node in self.nodes]

    def remove(self, node: Node) -> None:
        """Removes the member and deletes its data, as `kubeadm reset` does."""
        membership.remove(self, node)
        self.stop(node)
        shutil.rmtree(node.data)

    def join(self, node: Node) -> None:
        """Adds the node as a learner and promotes it, as `kubeadm join` does."""
        membership.add(self, node, is_learner=True)
        self.start_node(node, membership.EXISTING_CLUSTER_FLAGS)
        membership.promote(self, node)

    def cluster_status(self, node: Node) -> Any:
        """What a node of Quorate reports about its cluster, with the archive and the standby."""
        response = node.client().call_once("GET", "/v1/cluster")
        # The status is empty while the node is unreachable, overloaded or failing.
        return {} if response.is_outage else response.json()

    def run_quorate_command(self, *arguments: str | Path) -> None:
        """Runs a command of Quorate as a client of the nodes."""
        output_of([self.kind.node_command[0], *arguments, *self.client_flags()])

    def restore(self, url: str) -> None:
        """Starts the stopped nodes as a new cluster, from an archive.

        Watchers must then read everything again.
        """
        for node in self.nodes:
            self.run_quorate_command(
                "snapshot", "restore", url, "--data-dir", node.data, "--mark-compacted"
            )
        self.start({"archive": url})

    def start_standby(self) -> "Store":
        """Starts another cluster, which follows this one."""
        standby = Store(
            self.kind, self._kubeadm, self.processes, name=f"{self.nodes[0].name}-standby"
        )
        # Each name gets the prefix "standby-", as in --standby-of.
        flags = {"of": ",".join(node.client_url for node in self.nodes), **self._credentials.flags}
        for node in standby.nodes:
            standby.start_node(node, {f"standby-{name}": value for name, value in flags.items()})
        return standby

    def replace_nodes_with(self, other: "Store") -> None:
        """Kills this cluster's nodes, and restarts the nodes of `other` on their client URLs,
        which simulates a change of DNS.
        """
        for old, new in zip(self.nodes, other.nodes, strict=True):
            old.process.kill()
            other.stop(new)
            new.client_port = old.client_port
        self.nodes = other.nodes
        for node in self.nodes:
            self.start_node(node)

    def _start_balancer(self, program: Path) -> str:
        pki = self._pki
        # The balancer needs a client certificate without a common name, which the nodes would take
        # for a user name. All of kubeadm's certificates have one.
        output_of([
            "openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/O=balancer",
            "-addext", "basicConstraints=CA:FALSE", "-addext", "extendedKeyUsage=clientAuth",
            "-CA", pki / "ca.crt", "-CAkey", pki / "ca.key",
            "-keyout", pki / "balancer.key", "-out", pki / "balancer.crt",
        ])  # fmt: skip

        port, stats_port = self.processes.reserve_port(), self.processes.reserve_port()
        flags = {
            "seed": ",".join(node.client_url for node in self.nodes),
            "listen-client": f"{HOST}:{port}",
            "listen-stats": f"{HOST}:{stats_port}",
            "cert-file": pki / "server.crt",
            "key-file": pki / "server.key",
            "trusted-ca-file": pki / "ca.crt",
            "backend-cacert": pki / "ca.crt",
            "backend-cert": pki / "balancer.crt",
            "backend-key": pki / "balancer.key",
        }

        self.processes.start("balancer", program, "balancer", *flag_arguments(flags))
        stats = Client(stats_port, tls=None, timeout_seconds=CALL_SECONDS_MAX)
        self.processes.wait_until(
            "the balancer is ready", lambda: stats.call_once("GET", "/readyz").is_ok
        )
        return f"https://{HOST}:{port}"
