"""A balancer in front of a cluster and of the service `shop`.

The tests read /stats.json where an operator would read the balancer's statistics page.

`@scenario` names the runbook that a function tests, and any programs that it needs. `drill` acts as
the operator, and checks that the runbook contains the commands and messages that the test uses.
"""

import sys
from pathlib import Path
from typing import Any

from launcher.client import Client
from launcher.node import Flags, flag_arguments
from launcher.processes import HOST, Process

from ..catalog import scenario
from ..drill import Drill
from .connections import check_leaking_client_is_listed, leak_connection

INSTANCE_SCRIPT = Path(__file__).resolve().parents[1] / "instance.py"
CALL_SECONDS_MAX = 5


class Balancer:
    def __init__(self, drill: Drill, flags: Flags | None = None) -> None:
        self._drill = drill
        self.cluster = drill.create_cluster(size=1).start_all()
        self.client_port, self.http_port, self.stats_port = (
            drill.processes.reserve_port() for _ in range(3)
        )

        ports = {"client": self.client_port, "http": self.http_port, "stats": self.stats_port}
        listeners = {f"listen-{name}": f"{HOST}:{port}" for name, port in ports.items()}
        seed = f"{HOST}:{self.cluster.nodes[0].client_port}"
        # --web-routes routes requests by the paths that services announce in the store.
        arguments = ["--web-routes", "--seed", seed, *flag_arguments(listeners | (flags or {}))]
        self.process = drill.processes.start("balancer", drill.quorate, "balancer", *arguments)

    def start_instance(self, name: str, release: str = "works") -> "Instance":
        """Starts an instance of the service. `release` is "works", or "crashes" for an instance
        that aborts each request to /shop/order.
        """
        return Instance(self._drill, name, release)

    def service_http_status(self, method: str = "GET") -> int:
        """The HTTP status of a request to the service through the balancer."""
        return (
            Client(self.http_port, tls=None, timeout_seconds=CALL_SECONDS_MAX)
            .call_once(method, "/shop/order")
            .status
        )

    def metric(self, name: str, label: str = 'service="shop"') -> float:
        return Client(self.stats_port, tls=None, timeout_seconds=CALL_SECONDS_MAX).metric(
            name, label
        )

    def wait_until_serving(self, instances: int = 1) -> None:
        self._drill.wait(
            f"the balancer uses {instances} instances",
            lambda: self.metric("quorate_lb_usable_backends") == instances,
        )
        self._drill.wait(
            "the balancer serves the service", lambda: self.service_http_status() == 200
        )

        put = f"ETCDCTL_ENDPOINTS={HOST}:{self.client_port} quorate put a b"
        self._drill.wait("it serves the store", lambda: self._drill.try_shell(put).code == 0)

    def wait_for_error_of(self, instance: "Instance") -> None:
        def has_error() -> bool:
            client = Client(self.stats_port, tls=None, timeout_seconds=CALL_SECONDS_MAX)
            stats = client.call_once("GET", "/stats.json").json()
            return any(
                backend["state"] != "up" and "refused" in str(backend)
                for backend in _backends(stats)
                if backend["address"] in instance.url
            )

        self._drill.wait("the balancer's page has the error", has_error)


def _backends(stats: Any) -> list[Any]:
    """Finds the backends of all pools and services, at any depth of /stats.json."""
    if isinstance(stats, dict):
        if "address" in stats and "state" in stats:
            return [stats]
        return _backends(list(stats.values()))
    if isinstance(stats, list):
        return [backend for item in stats for backend in _backends(item)]
    return []


class Instance:
    """An instance of the service `shop`.

    The key that announces it has no lease, so it stays listed after it has failed.
    """

    def __init__(self, drill: Drill, name: str, release: str) -> None:
        port = drill.processes.reserve_port()
        self.url = f"http://{HOST}:{port}"
        self.process: Process = drill.processes.start(
            name, sys.executable, INSTANCE_SCRIPT, port, release
        )
        self._drill = drill
        self._key = f"services/shop/{name}"
        drill.run_shell(
            f"""quorate put {self._key} '{{"address": "{self.url}", "path": "/shop"}}'"""
        )

    def stop(self) -> None:
        self._drill.run_shell(f"quorate del {self._key}")
        self.process.kill()


@scenario("QuorateBalancerDown")
def the_balancer_stops(drill: Drill) -> None:
    balancer = Balancer(drill)
    balancer.start_instance("shop-1")
    balancer.wait_until_serving()
    balancer.process.terminate()

    drill.skip_command("journalctl -u quorate-balancer -n 100", "the log is in a file")
    drill.wait_for_log(balancer.process, "draining")
    drill.run_shell("quorate put direct yes")

    balancer.process.start()
    balancer.wait_until_serving()


@scenario("QuorateServiceUnavailable")
def the_only_instance_fails_and_then_goes(drill: Drill) -> None:
    balancer = Balancer(drill)
    drill.run_shell("""quorate put services/shop '{"path": "/shop"}'""")
    instance = balancer.start_instance("shop-1")
    balancer.wait_until_serving()
    instance.process.kill()
    drill.wait("no backend is usable", lambda: balancer.metric("quorate_lb_usable_backends") == 0)
    drill.check(balancer.service_http_status() == 503, "requests do not fail with 503")

    balancer.wait_for_error_of(instance)
    drill.wait_for_output("quorate services", pattern=f"{instance.url} .* down ")
    instance.stop()
    drill.check(
        instance.url not in drill.run_from_runbook("quorate services"),
        "the instance is still listed",
    )

    balancer.start_instance("shop-2")
    balancer.wait_until_serving()


@scenario("QuorateBackendDown")
def one_of_two_instances_fails(drill: Drill) -> None:
    balancer = Balancer(drill)
    healthy, failing = balancer.start_instance("shop-1"), balancer.start_instance("shop-2")
    balancer.wait_until_serving(instances=2)
    failing.process.kill()
    balancer.wait_until_serving(instances=1)

    balancer.wait_for_error_of(failing)
    drill.run_from_runbook("quorate health URL", {"URL": healthy.url})
    drill.run_from_runbook("quorate health URL", {"URL": failing.url}, code=1)

    failing.process.start()
    balancer.wait_until_serving(instances=2)


@scenario("QuorateRequestsFail")
def a_release_crashes(drill: Drill) -> None:
    balancer = Balancer(drill)
    crashing = balancer.start_instance("shop-1", release="crashes")
    drill.wait(
        "the instance passes its checks", lambda: balancer.metric("quorate_lb_usable_backends") == 1
    )
    for method, counter in [
        ("GET", "quorate_lb_undelivered_total"),
        ("POST", "quorate_lb_broken_total"),
    ]:
        drill.check(balancer.service_http_status(method) >= 500, f"a {method} has not failed")
        drill.check(
            balancer.metric(drill.runbook.require_mention(counter)) == 1,
            f"a {method} does not count in {counter}",
        )

    crashing.stop()
    balancer.start_instance("shop-2")
    balancer.wait_until_serving()


@scenario("QuorateRequestsFail")
def too_many_requests_are_in_flight(drill: Drill) -> None:
    limit_flag = drill.runbook.require_mention("--max-in-flight-per-route")
    balancer = Balancer(drill, {limit_flag.removeprefix("--"): 4})
    balancer.start_instance("shop-1")
    balancer.wait_until_serving()
    # Twice the limit. The instance never answers this path, so the requests stay in flight.
    for _ in range(8):
        leak_connection(drill, balancer.http_port, "/shop/forever")

    rejected_metric = drill.runbook.require_mention("quorate_lb_rejected_total")
    drill.wait("requests count as rejected", lambda: balancer.metric(rejected_metric) > 0)

    balancer.process.kill()
    # Raises the limit, which is the last argument.
    balancer.process.command[-1] = f"{limit_flag}=100"
    balancer.process.start()
    balancer.wait_until_serving()
    for _ in range(8):
        leak_connection(drill, balancer.http_port, "/shop/forever")
    drill.wait("all are in flight", lambda: balancer.metric("quorate_lb_backend_in_flight") == 8)
    drill.check(balancer.metric(rejected_metric) == 0, "requests are still rejected")


@scenario("QuorateConnectionsRejected", "ss")
def a_client_holds_all_connections(drill: Drill) -> None:
    balancer = Balancer(
        drill, {drill.runbook.require_mention("--max-connections").removeprefix("--"): 8}
    )
    balancer.start_instance("shop-1")
    balancer.wait_until_serving()
    connections = []

    def is_rejecting() -> bool:
        connections.append(leak_connection(drill, balancer.http_port, "/shop/forever"))
        return balancer.metric("quorate_lb_client_connections_rejected_total", label="") > 0

    drill.wait("connections are rejected", is_rejecting, poll_seconds=0.05)
    check_leaking_client_is_listed(drill, balancer.http_port, link="#quoratefiledescriptors")

    for connection in connections:
        connection.close()
    balancer.wait_until_serving()
