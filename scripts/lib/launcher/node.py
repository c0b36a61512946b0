"""One node: its addresses, its flags and its JSON gateway, which are the same for
Quorate and etcd.
"""

import os
import ssl
from base64 import b64encode
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

from .client import Client, Response, tls_context, to_base64
from .processes import HOST, Failure, Process, Processes

CALL_SECONDS_MAX = 10

Flags = dict[str, object]


def flag_arguments(flags: Mapping[str, object]) -> list[str]:
    return [f"--{name}={value}" for name, value in flags.items()]


@dataclass(frozen=True)
class Credentials:
    """What a client needs for nodes that use TLS."""

    ca: Path
    cert: Path
    key: Path

    @classmethod
    def from_folder(cls, certs: Path, name: str) -> "Credentials":
        """A certificate that `quorate certs` has written, such as `client` or `user-root`."""
        return cls(certs / "client-ca.pem", certs / f"{name}.pem", certs / f"{name}-key.pem")

    @property
    def flags(self) -> Flags:
        return {"cacert": self.ca, "cert": self.cert, "key": self.key}

    @cached_property
    def context(self) -> ssl.SSLContext:
        return tls_context(self.ca, self.cert, self.key)


@dataclass(eq=False)
class Node:
    process: Process
    data: Path
    client_port: int
    peer_port: int
    credentials: Credentials | None
    host: str = HOST
    # Serves /readyz without TLS, as in kubeadm's manifest.
    probe_port: int | None = None
    call_seconds_max: float = CALL_SECONDS_MAX
    # Whether peers connect without TLS, even if clients need it.
    has_plain_peer_port: bool = False

    @staticmethod
    def on_free_ports(
        name: str, processes: Processes, credentials: Credentials | None = None
    ) -> "Node":
        """A node on reserved ports, which can run at the same time as the tests."""
        reserve_port = processes.reserve_port
        return Node(
            processes.add(name),
            processes.folder / name,
            client_port=reserve_port(),
            peer_port=reserve_port(),
            credentials=credentials,
            probe_port=reserve_port(),
        )

    @staticmethod
    def on_fixed_ports(
        number: int, processes: Processes, credentials: Credentials | None = None, host: str = HOST
    ) -> "Node":
        """A node whose ports follow from its number, so it can reuse an earlier run's data.

        Up to number 9, the ports are below the kernel's range of ephemeral ports.
        """
        name = f"n{number}"
        client_port = 20079 + 1000 * number
        peer_port = client_port + 1
        return Node(
            processes.add(name), processes.folder / name, client_port, peer_port, credentials, host
        )

    @property
    def name(self) -> str:
        return self.process.name

    @property
    def client_url(self) -> str:
        return self._url(self.client_port)

    @property
    def peer_url(self) -> str:
        if self.has_plain_peer_port:
            return f"http://{self.host}:{self.peer_port}"
        return self._url(self.peer_port)

    @property
    def flags(self) -> Flags:
        flags: Flags = {
            "name": self.name,
            "data-dir": self.data,
            "listen-client-urls": self.client_url,
            "advertise-client-urls": self.client_url,
            "listen-peer-urls": self.peer_url,
            "initial-advertise-peer-urls": self.peer_url,
        }
        if self.probe_port:
            flags["listen-metrics-urls"] = f"http://{self.host}:{self.probe_port}"
        return flags

    def client(self) -> Client:
        return Client(
            self.client_port,
            self.credentials.context if self.credentials else None,
            self.call_seconds_max,
            self.host,
        )

    def call(self, method: str, request: object) -> Response:
        return self.client().call_once("POST", f"/v3/{method}", request)

    def put(self, key: str, size: int = 10) -> Response:
        """Writes `size` random bytes, which cannot be compressed."""
        return self.call(
            "kv/put", {"key": to_base64(key), "value": b64encode(os.urandom(size)).decode()}
        )

    def must_put(self, key: str, size: int = 10) -> None:
        if not (response := self.put(key, size)).is_ok:
            raise Failure(f"{self.name} has not acknowledged a write of {key}: {response}")

    def member_id(self) -> str:
        header = self.call("maintenance/status", {}).json()["header"]
        return f"{int(header['member_id']):x}"

    def metric(self, name: str, label: str = "") -> float:
        client = self._client_without_tls(self.probe_port or self.client_port)
        return client.metric(name, label)

    def is_ready(self) -> bool:
        """Whether it passes its probe or, if it has none, answers a linearizable read."""
        if self.probe_port:
            client = self._client_without_tls(self.probe_port)
            return client.call_once("GET", "/readyz").is_ok
        # Any key will do. This one is a zero byte in base64.
        return self.call("kv/range", {"key": "AA=="}).is_ok

    def is_leader(self) -> bool:
        # An outage means that the node was unreachable, overloaded or failing.
        response = self.call("maintenance/status", {})
        return (
            not response.is_outage
            and response.json().get("leader") == response.json()["header"]["member_id"]
        )

    def _client_without_tls(self, port: int) -> Client:
        return Client(port, tls=None, timeout_seconds=self.call_seconds_max, host=self.host)

    def _url(self, port: int) -> str:
        return f"{'https' if self.credentials else 'http'}://{self.host}:{port}"
