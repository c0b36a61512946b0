"""The nodes of Quorate or etcd. Both get the same flags and the same calls."""

import shutil
import signal
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from .client import Client, Response, tls_context
from .kubeadm import Kubeadm
from .processes import HOST, Failure, Processes, Stuck, output_of

CALL_SECONDS_MAX = 10
# kubeadm's interval between attempts to change the members.
RETRY_SECONDS = 0.5


@dataclass(frozen=True)
class Kind:
    """What a column of the table measures."""

    name: str
    title: str
    node_command: list[str]
    # The section `etcd` of kubeadm's configuration. It chooses flags by the version.
    kubeadm_etcd: dict[str, object]
    # The program whose balancer stands between API server and nodes.
    balancer: Path | None = None


class Node:
    def __init__(self, name: str, processes: Processes) -> None:
        self.name = name
        self.process = processes.add(name)
        self.data = processes.folder / name
        self.client_port = processes.reserve_port()
        self.probe_port = processes.reserve_port()
        self.client_url = f"https://{HOST}:{self.client_port}"
        self.peer_url = f"https://{HOST}:{processes.reserve_port()}"

    def is_ready(self) -> bool:
        """The readiness probe of kubeadm's manifest."""
        return Client(self.probe_port, None, CALL_SECONDS_MAX).call_once("GET", "/readyz").is_ok


class Store:
    def __init__(self, kind: Kind, kubeadm: Kubeadm, processes: Processes, size: int = 3, name: str = "node") -> None:
        self.nodes = [Node(f"{name}-{number + 1}", processes) for number in range(size)]
        self.kind = kind
        self._kubeadm = kubeadm
        self._processes = processes
        self._pki = pki = kubeadm.pki / "etcd"
        self._tls = tls_context(pki / "ca.crt", pki / "healthcheck-client.crt", pki / "healthcheck-client.key")

    def start(self) -> list[str]:
        """Starts a new cluster, and returns the URLs for the API server."""
        for node in self.nodes:
            self._start_new(node, "new")
        self.wait_until_ready()
        if self.kind.balancer:
            return [self._start_balancer(self.kind.balancer)]
        return [node.client_url for node in self.nodes]

    def wait_until_ready(self) -> None:
        for node in self.nodes:
            self._processes.wait_until(f"{node.name} is ready", node.is_ready)

    def leader(self) -> Node:
        leaders: list[Node] = []

        def has_one_leader() -> bool:
            leaders[:] = filter(self._leads, self.nodes)
            return len(leaders) == 1

        self._processes.wait_until("there is one leader", has_one_leader)
        return leaders[0]

    def other_than(self, node: Node) -> Node:
        return next(other for other in self.nodes if other is not node)

    def stop(self, node: Node) -> None:
        node.process.may_exit = True
        node.process.send(signal.SIGTERM)
        self._processes.wait_until(f"{node.name} has stopped", node.process.has_exited)

    def remove(self, node: Node) -> None:
        """What `kubeadm reset` does."""
        node.process.may_exit = True
        self._change(node, "remove", lambda member: {"ID": member["ID"]} if member else None)
        self.stop(node)
        shutil.rmtree(node.data)

    def join(self, node: Node) -> None:
        """What `kubeadm join` does."""
        self._change(node, "add", lambda member: None if member else {"peerURLs": [node.peer_url], "isLearner": True})
        self._start_new(node, "existing")

        def promotion(member: Any) -> object:
            if not member:
                raise Failure(f"{node.name} was added, but is no member")
            return {"ID": member["ID"]} if member.get("isLearner") else None

        self._change(node, "promote", promotion)

    def copies(self, node: Node) -> Any:
        """What a node of Quorate reports about its cluster, with the archive and the standby."""
        response = Client(node.client_port, self._tls, CALL_SECONDS_MAX).call_once("GET", "/v1/cluster")
        return {} if response.is_outage else response.json()

    def quorate(self, *arguments: str | Path) -> None:
        """Runs a command of Quorate as a client of the nodes."""
        pki = self._pki
        tls: list[str | Path] = ["--cacert", pki / "ca.crt", "--cert", pki / "healthcheck-client.crt", "--key", pki / "healthcheck-client.key"]
        output_of([self.kind.node_command[0], *arguments, "--endpoints", ",".join(node.client_url for node in self.nodes), *tls])

    def restore(self, url: str) -> None:
        """Starts the stopped nodes as a new cluster, from an archive. Watchers must then read everything again."""
        for node in self.nodes:
            self.quorate("snapshot", "restore", url, "--data-dir", node.data, "--bump-revision=1000000000", "--mark-compacted")
        for node in self.nodes:
            self._start_new(node, "new", [f"--archive={url}"])
        self.wait_until_ready()

    def start_standby(self) -> "Store":
        """Starts another cluster, which follows this one."""
        pki, standby = self._pki, Store(self.kind, self._kubeadm, self._processes, name=f"{self.nodes[0].name}-standby")
        flags = {
            "of": ",".join(node.client_url for node in self.nodes),
            "cacert": pki / "ca.crt",
            "cert": pki / "healthcheck-client.crt",
            "key": pki / "healthcheck-client.key",
        }
        for node in standby.nodes:
            standby._start_new(node, "new", [f"--standby-{name}={value}" for name, value in flags.items()])
        return standby

    def move_to(self, other: "Store") -> None:
        """Gives the nodes of another cluster the client URLs of this one, as a change of DNS would."""
        for old, new in zip(self.nodes, other.nodes, strict=True):
            old.process.kill()
            other.stop(new)
            new.client_port, new.client_url = old.client_port, old.client_url
        self.nodes = other.nodes
        for node in self.nodes:
            self._start_new(node, "new")

    def check_members(self) -> None:
        """Fails unless each node lists exactly these nodes, as voters."""
        expected = sorted((node.name, [node.peer_url], [node.client_url], False) for node in self.nodes)
        for node in self.nodes:

            def agrees(node: Node = node) -> bool:
                return expected == sorted(
                    (member.get("name", ""), member["peerURLs"], member.get("clientURLs", []), "isLearner" in member)
                    for member in self._members(node) or []
                )

            self._processes.wait_until(f"{node.name} lists the members {expected}", agrees, RETRY_SECONDS)

    def _change(self, node: Node, method: str, request_for: Callable[[Any], object]) -> None:
        """Repeats a call until the member's entry needs no request. etcd refuses changes for seconds after a restart."""
        asked = self.other_than(node)
        last = ""

        def is_done() -> bool:
            nonlocal last
            members = self._members(asked)
            if members is None:
                return False
            request = request_for(next((member for member in members if node.peer_url in member["peerURLs"]), None))
            if request is None:
                return True
            response = self._call(asked, f"cluster/member/{method}", request)
            last = f"; the last response was {response}"
            return response.is_ok

        try:
            self._processes.wait_until(f"`member {method}` of {node.name} succeeds", is_done, RETRY_SECONDS)
        except Stuck as stuck:
            raise Stuck(f"{stuck}{last}") from None

    def _members(self, asked: Node) -> list[Any] | None:
        response = self._call(asked, "cluster/member/list", {"linearizable": True})
        return None if response.is_outage else list(response.json()["members"])

    def _leads(self, node: Node) -> bool:
        response = self._call(node, "maintenance/status", {})
        return not response.is_outage and response.json().get("leader") == response.json()["header"]["member_id"]

    def _call(self, node: Node, method: str, request: object) -> Response:
        return Client(node.client_port, self._tls, CALL_SECONDS_MAX).call_once("POST", f"/v3/{method}", request)

    def _start_new(self, node: Node, cluster_state: str, more: Sequence[str] = ()) -> None:
        changes: dict[str, object] = {
            "name": node.name,
            "data-dir": node.data,
            "listen-client-urls": node.client_url,
            "advertise-client-urls": node.client_url,
            "listen-peer-urls": node.peer_url,
            "initial-advertise-peer-urls": node.peer_url,
            "listen-metrics-urls": f"http://{HOST}:{node.probe_port}",
            "initial-cluster": ",".join(f"{member.name}={member.peer_url}" for member in self.nodes),
            "initial-cluster-state": cluster_state,
        }
        node.process.command = [*self.kind.node_command, *self._kubeadm.flags("etcd", changes), *more]
        node.process.start()

    def _start_balancer(self, program: Path) -> str:
        pki = self._pki
        # All of kubeadm's certificates have a common name, and the balancer's must have none.
        output_of([
            "openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/O=balancer",
            "-addext", "basicConstraints=CA:FALSE", "-addext", "extendedKeyUsage=clientAuth",
            "-CA", pki / "ca.crt", "-CAkey", pki / "ca.key", "-keyout", pki / "balancer.key", "-out", pki / "balancer.crt",
        ])  # fmt: skip
        port, stats_port = self._processes.reserve_port(), self._processes.reserve_port()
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
        balancer = self._processes.add("balancer")
        balancer.command = [str(program), "balancer", *(f"--{name}={value}" for name, value in flags.items())]
        balancer.start()
        stats = Client(stats_port, None, CALL_SECONDS_MAX)
        self._processes.wait_until("the balancer is ready", lambda: stats.call_once("GET", "/readyz").is_ok)
        return f"https://{HOST}:{port}"
