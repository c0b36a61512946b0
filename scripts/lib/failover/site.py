"""One cluster, called a site: its promotion, its restore, its status and its contents."""

import json
from base64 import b64decode
from collections.abc import Callable
from typing import Any

from launcher import applications, site
from launcher.client import ALL_KEYS, to_base64
from launcher.node import Node, flag_arguments
from launcher.processes import Failure, Process

from .commands import CommandResult, Commands
from .ledger import Contents

# The timeout for steps that normally take seconds. It allows for a busy machine.
TIMEOUT_SECONDS = 60
STATUS_POLL_SECONDS = 0.3

# The field `archive` or `standby` of the status.
StatusSection = dict[str, Any]


def put_request(key: str) -> object:
    """The value is the key, so that it can be verified without remembering what was written."""
    return dict.fromkeys(["key", "value"], to_base64(key))


class Site(site.Site):
    start_seconds_max = TIMEOUT_SECONDS

    def __init__(self, name: str, size: int, commands: Commands) -> None:
        super().__init__(
            commands.processes,
            [str(commands.program), "node"],
            [f"{name}{number + 1}" for number in range(size)],
        )
        self.name = name
        self._commands = commands
        for node in self.nodes:
            node.process.env = commands.environment

    def start_promotion(self, *flags: str) -> Process:
        return self._commands.start("standby", "promote", *flags, *self.client_flags())

    def restore(self, url: str, *flags: str) -> CommandResult:
        """Replaces the data of all nodes, and leaves them stopped."""
        self.wipe()

        members = ",".join(f"{node.name}={node.peer_url}" for node in self.nodes)
        for node in self.nodes:
            node_flags = {
                "data-dir": node.data,
                "name": node.name,
                "initial-advertise-peer-urls": node.peer_url,
                "initial-cluster": members,
            }
            result = self._commands.run(
                "snapshot", "restore", url, *flags, *flag_arguments(node_flags)
            )
            if not result.is_ok:
                break
        return result

    def wait_for_status(
        self, field: str, description: str, condition: Callable[[StatusSection], object]
    ) -> StatusSection:
        """Waits until a field of the status meets a condition, and returns it."""
        return self.processes.poll(
            f"{self.name} {description}",
            lambda: self._commands.status(self.client_flags()).get(field) or {},
            lambda report: report and condition(report),
            STATUS_POLL_SECONDS,
            TIMEOUT_SECONDS,
            lambda report: f"; its status has {field}: {json.dumps(report)}",
        )

    def put(self, key: str) -> int:
        return int(self.call("kv/put", put_request(key))["header"]["revision"])

    def keys(self, node: Node | None = None) -> Contents:
        """Reads all keys, verifies their values, and maps each to its revision.

        With a `node`, this is a serializable read of its local data, which even a standby allows.
        """
        request = ALL_KEYS | {"serializable": node is not None}
        response = self.call("kv/range", request, node)

        found = {}
        for kv in response.get("kvs", []):
            key = b64decode(kv["key"]).decode()
            # The applications check their own keys.
            if key.startswith(applications.PREFIX):
                continue
            if kv.get("value") != kv["key"]:
                raise Failure(f"{self.name} has a wrong value for {key}: {kv}")
            found[f"key {key}"] = int(kv["mod_revision"])
        return found

    def contents(self) -> Contents:
        """Maps each key to its revision, and each lease and role to 0."""
        keys = self.keys()
        leases = [
            f"lease {lease['ID']}" for lease in self.call("lease/leases", {}).get("leases", [])
        ]
        roles = [f"role {role}" for role in self.call("auth/role/list", {}).get("roles", [])]
        return {**keys, **dict.fromkeys([*leases, *roles], 0)}

    def call(self, method: str, request: object, node: Node | None = None) -> Any:
        """Calls `node`, or else the first node. Retries during outages.

        Fails at once if the cluster refuses the request because it is a standby.
        """
        return self.call_with_retries(
            node or self.nodes[0], method, request, lambda response: response.is_refusal
        )
