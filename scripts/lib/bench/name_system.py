"""The whole system behind the form: three nodes, a balancer and two web apps."""

import json
import re
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path

from launcher.client import Client, to_base64
from launcher.processes import HOST, Failure, Process

from .cluster import MeasuredCluster, start_empty_cluster
from .command_line import print_progress
from .proxy_servers import Proxy, is_served, start_balancer

CALL_SECONDS_MAX = 60
# A name has three keys, and a transaction can have 128 operations.
NAMES_PER_TRANSACTION = 42
IMPORT_CONNECTIONS = 4
NAMES_PER_PROGRESS_LINE = 200_000
# The largest values of the two parts of an index key.
TIME_MAX = (1 << 64) - 1
ID_MAX = (1 << 128) - 1


@dataclass(frozen=True)
class NameSystem:
    cluster: MeasuredCluster
    balancer: Proxy
    web_apps: list[Process]

    @property
    def url(self) -> str:
        return f"http://{HOST}:{self.balancer.web_port}"

    def client(self) -> Client:
        return Client(self.balancer.web_port, tls=None, timeout_seconds=CALL_SECONDS_MAX)

    def front_page_number(self, attribute: str) -> int:
        """The value of an attribute of the front page, or 0 if it has none."""
        response = self.client().call_once("GET", "/")
        if not response.is_ok:
            raise Failure(f"the front page has status {response.status}")
        number = re.search(rf'{attribute}="(\d+)"', response.text)
        return int(number[1]) if number else 0

    def fill(self, total: int) -> None:
        """Adds names until the list has `total`.

        They are written to the store directly, which is ten times as fast as registering them.
        """
        existing = self.front_page_number("data-total")
        for start in range(existing, total, NAMES_PER_PROGRESS_LINE):
            print_progress(f"  adding names: {start:,} of {total:,}")
            numbers = range(start, min(start + NAMES_PER_PROGRESS_LINE, total))
            parts = [numbers[offset::IMPORT_CONNECTIONS] for offset in range(IMPORT_CONNECTIONS)]
            with ThreadPoolExecutor(IMPORT_CONNECTIONS) as pool:
                list(pool.map(self._import_names, parts))

        listed = self.front_page_number("data-total")
        if listed < total:
            raise Failure(f"the front page counts {listed} names instead of {total}")

    def _import_names(self, numbers: range) -> None:
        with closing(self.cluster.nodes[0].client()) as client:
            for start in range(0, len(numbers), NAMES_PER_TRANSACTION):
                puts = [
                    {"request_put": {"key": to_base64(key), "value": to_base64(value)}}
                    for number in numbers[start : start + NAMES_PER_TRANSACTION]
                    for key, value in _keys_of_name(number).items()
                ]
                response = client.call("POST", "/v3/kv/txn", {"success": puts})
                if not response.is_ok:
                    raise Failure(f"cannot add names: {response}")


def _keys_of_name(number: int) -> dict[str, str]:
    """The keys and values of one name, as described in webapp/src/keys.rs."""
    name = f"guest {number}"
    seconds = int(time.time())
    unix_ms = seconds * 1000
    entry = json.dumps(
        {
            "name": name,
            "registered_at": time.strftime("%Y-%m-%dT%H:%M:%S.000Z", time.gmtime(seconds)),
            "host": "web-1",
            "id": f"{number:032x}",
        }
    )
    return {
        f"names/by-name/{name}": entry,
        f"names/by-time/{TIME_MAX - unix_ms:016x}{ID_MAX - number:032x}": entry,
        f"names/by-time-asc/{unix_ms:016x}{number:032x}": "",
    }


@contextmanager
def start_name_system(quorate: Path) -> Iterator[NameSystem]:
    with start_empty_cluster([str(quorate), "node"], quorate) as cluster:
        processes = cluster.processes
        web_ports = [processes.reserve_port() for _ in range(2)]
        web_servers = [f"{HOST}:{port}" for port in web_ports]
        nodes = [f"{node.host}:{node.client_port}" for node in cluster.nodes]

        balancer = start_balancer(processes, quorate, web_servers, nodes)
        web_apps = [
            processes.start(
                f"web-{number}",
                quorate,
                "web",
                f"--listen={address}",
                f"--endpoints=http://{HOST}:{balancer.grpc_port}",
                f"--host-name=web-{number}",
            )
            for number, address in enumerate(web_servers, start=1)
        ]

        system = NameSystem(cluster, balancer, web_apps)
        processes.wait_until(
            "the web apps are ready", lambda: all(is_served(port, "/readyz") for port in web_ports)
        )
        for process in web_apps:
            processes.wait_until(
                f"the balancer uses {process.name}", _served_by(system, process.name), 0.01
            )
        yield system


def _served_by(system: NameSystem, host_name: str) -> Callable[[], bool]:
    """A check whether the next front page comes from this web app."""
    return lambda: f"<strong>{host_name}<" in system.client().call_once("GET", "/").text
