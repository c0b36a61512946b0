"""One cluster: what an operator or a fault can do to it, and what it contains."""

import json
import shutil
import signal
from base64 import b64decode, b64encode
from collections.abc import Callable
from typing import Any

from launcher.client import Response
from launcher.cluster import Cluster
from launcher.node import Flags, Node, as_words
from launcher.processes import Failure, Process, Stuck

from .commands import Commands, Outcome
from .ledger import Contents

ALL_KEYS = {"key": "AA==", "range_end": "AA=="}
# Ends a wait for something that takes seconds, also on a busy machine.
PATIENCE_SECONDS = 60
STATUS_POLL_SECONDS = 0.3
# As in the manual.
BUMP: list[str] = ["--bump-revision=1000000000", "--mark-compacted"]

# The field `archive` or `standby` of the status.
Report = dict[str, Any]


def put_request(key: str) -> object:
    """The value is the key, so that it can be checked without a record."""
    return dict.fromkeys(["key", "value"], b64encode(key.encode()).decode())


def is_refusal(response: Response) -> bool:
    return not response.is_ok and "this cluster is a standby" in response.text


class Site:
    def __init__(self, name: str, size: int, commands: Commands) -> None:
        self.name = name
        self._commands = commands
        self._processes = commands.processes
        self.nodes = [Node.on_free_ports(f"{name}{number}", self._processes) for number in range(1, size + 1)]
        for node in self.nodes:
            node.process.env = commands.environment
        self._cluster = Cluster(self._processes, [str(commands.program), "node"], self.nodes)
        self._cluster.start_seconds_max = PATIENCE_SECONDS
        # For the next start of each node.
        self.flags: Flags = {}

    @property
    def client_urls(self) -> str:
        return ",".join(node.client_url for node in self.nodes)

    @property
    def client_flags(self) -> list[str]:
        return self._cluster.client_flags()

    def start(self) -> None:
        """Does not wait, because a standby never becomes ready."""
        for node in self.nodes:
            self._cluster.start_node(node, self.flags)

    def stop(self, is_one_at_a_time: bool = False) -> None:
        if not is_one_at_a_time:
            self._signal_all(signal.SIGTERM)
        for node in self.nodes:
            if is_one_at_a_time:
                self._cluster.stop(node)
            self._cluster.wait_until(f"{node.name} has stopped", node.process.has_exited)

    def kill(self) -> None:
        # Otherwise the others would go on while the first one is awaited.
        self._signal_all(signal.SIGKILL)
        self._cluster.kill()

    def wipe(self) -> None:
        self.kill()
        for node in self.nodes:
            if node.data.exists():
                shutil.rmtree(node.data)

    def leader(self) -> Node:
        return self._cluster.leader()

    def crash(self, node: Node) -> None:
        node.process.kill()
        self._cluster.start_node(node, self.flags)

    def begin_promotion(self, *flags: str) -> Process:
        return self._commands.begin("standby", "promote", *flags, *self.client_flags)

    def restore(self, url: str, *flags: str) -> Outcome:
        """Replaces the data of all nodes, and leaves them stopped."""
        self.wipe()
        members = ",".join(f"{node.name}={node.peer_url}" for node in self.nodes)
        for node in self.nodes:
            own = {"data-dir": node.data, "name": node.name, "initial-advertise-peer-urls": node.peer_url, "initial-cluster": members}
            outcome = self._commands.run("snapshot", "restore", url, *flags, *as_words(own))
            if not outcome.is_ok:
                break
        return outcome

    def wait_for(self, field: str, what: str, is_true: Callable[[Report], object]) -> Report:
        """Waits until a field of the status meets a condition, and returns it."""
        report: Report = {}

        def is_met() -> bool:
            nonlocal report
            report = self._commands.status(self.client_flags).get(field) or {}
            return bool(report and is_true(report))

        try:
            self._processes.wait_until(f"{self.name} {what}", is_met, STATUS_POLL_SECONDS, PATIENCE_SECONDS)
        except Stuck as stuck:
            raise Stuck(f"{stuck}; its status has {field}: {json.dumps(report)}") from None
        return report

    def put(self, key: str) -> int:
        return int(self.call("kv/put", put_request(key))["header"]["revision"])

    def keys(self, node: Node | None = None) -> Contents:
        """With a node, they are what that one has, which even a standby tells."""
        found = {}
        for kv in self.call("kv/range", ALL_KEYS | {"serializable": node is not None}, node).get("kvs", []):
            key = b64decode(kv["key"]).decode()
            if kv.get("value") != kv["key"]:
                raise Failure(f"{self.name} has a wrong value for {key}: {kv}")
            found[f"key {key}"] = int(kv["mod_revision"])
        return found

    def contents(self) -> Contents:
        keys = self.keys()
        leases = [f"lease {lease['ID']}" for lease in self.call("lease/leases", {}).get("leases", [])]
        roles = [f"role {role}" for role in self.call("auth/role/list", {}).get("roles", [])]
        return {**keys, **dict.fromkeys([*leases, *roles], 0)}

    def call(self, method: str, request: object, node: Node | None = None) -> Any:
        """Waits out a start or an election."""
        responses = []

        def is_answered() -> bool:
            responses.append((node or self.nodes[0]).call(method, request))
            return is_refusal(responses[-1]) or not responses[-1].is_outage

        self._cluster.wait_until(f"{self.name} answers {method}", is_answered)
        if not responses[-1].is_ok:
            raise Failure(f"{self.name} answers {method} with {responses[-1]}")
        return responses[-1].json()

    def _signal_all(self, number: signal.Signals) -> None:
        for node in self.nodes:
            node.process.may_exit = True
            node.process.send(number)
