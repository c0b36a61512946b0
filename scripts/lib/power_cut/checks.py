"""What must hold after a power cut.

The ledger records which items (keys, leases and users) the cluster must contain, given its
responses to the clients.
"""

from base64 import b64decode
from typing import Any

from launcher.client import ALL_KEYS
from launcher.node import Node
from launcher.processes import Failure
from launcher.site import Site

from .ledger import Ledger
from .load import PRESENT, state_of_key

DIFFERENCES_SHOWN_MAX = 10


def require_no_damaged_store(nodes: list[Node]) -> None:
    for node in nodes:
        for path in node.data.glob("store.damaged-*"):
            raise Failure(
                f"{node.name} has set its store aside as {path.name}:\n{node.process.last_lines()}"
            )


def require_no_data_loss(cluster: Site, ledger: Ledger) -> None:
    """Compares every node with the ledger, because each answers from its own store."""
    hash_by_revision_range: dict[str, int] = {}
    for node in cluster.nodes:
        # `reconcile` accepts writes with an unknown outcome, and returns all other differences.
        if differences := ledger.reconcile(_read_contents(cluster, node)):
            heading = f"{node.name} has {len(differences)} wrong items:"
            raise Failure("\n  ".join([heading, *differences[:DIFFERENCES_SHOWN_MAX]]))

        # The hash covers the history, too.
        hash_response = _read(cluster, node, "maintenance/hashkv", {})
        revision = int(hash_response["header"]["revision"])
        compacted = max(0, int(hash_response.get("compact_revision", 0)))
        revision_range = f"the revisions {compacted} to {revision}"
        if revision < ledger.revision or compacted < ledger.compacted:
            raise Failure(
                f"{node.name} has {revision_range}, "
                f"but {ledger.compacted} to {ledger.revision} were acknowledged"
            )
        if (
            hash_by_revision_range.setdefault(revision_range, hash_response["hash"])
            != hash_response["hash"]
        ):
            raise Failure(f"{node.name} differs from another node in {revision_range}")

    if alarms := _read(cluster, cluster.nodes[0], "maintenance/alarm", {}).get("alarms"):
        raise Failure(f"the cluster has alarms: {alarms}")


def _read_contents(cluster: Site, node: Node) -> dict[str, str]:
    keys = _read(cluster, node, "kv/range", ALL_KEYS).get("kvs", [])
    leases = _read(cluster, node, "lease/leases", {}).get("leases", [])
    users = _read(cluster, node, "auth/user/list", {}).get("users", [])

    contents = {}
    for kv in keys:
        key = b64decode(kv["key"]).decode()
        contents[f"key {key}"] = state_of_key(kv.get("value", ""), int(kv.get("lease", 0)))
    for lease in leases:
        contents[f"lease {lease['ID']}"] = PRESENT
    for name in users:
        # The clients pad user names with dashes.
        contents[f"user {name.rstrip('-')}"] = PRESENT
    return contents


def _read(cluster: Site, node: Node, method: str, request: object) -> Any:
    """Retries a call during an election, but fails on status 500, which indicates damaged data."""
    return cluster.call_with_retries(
        node, method, request, is_final=lambda response: response.status == 500
    )
