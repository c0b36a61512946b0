"""Changes and checks the list of members. It starts and stops no node."""

from collections.abc import Callable
from typing import Any

from .cluster import Cluster
from .node import Flags, Node
from .processes import Failure

# For the first start of a node that was added.
EXISTING: Flags = {"initial-cluster-state": "existing"}
# kubeadm's interval between attempts to change the members.
RETRY_SECONDS = 0.5


def add(cluster: Cluster, node: Node, *, is_learner: bool) -> None:
    _change(
        cluster,
        node,
        "add",
        lambda member: None if member else {"peerURLs": [node.peer_url], "isLearner": is_learner},
    )


def promote(cluster: Cluster, node: Node) -> None:
    def promotion(member: Any) -> object:
        if not member:
            raise Failure(f"{node.name} was added, but is no member")
        return {"ID": member["ID"]} if member.get("isLearner") else None

    _change(cluster, node, "promote", promotion)


def remove(cluster: Cluster, node: Node) -> None:
    node.process.may_exit = True
    _change(cluster, node, "remove", lambda member: {"ID": member["ID"]} if member else None)


def check(cluster: Cluster) -> None:
    """Fails unless each node lists exactly the nodes of the cluster, as voters."""
    expected = sorted(
        (node.name, [node.peer_url], [node.client_url], False) for node in cluster.nodes
    )
    for node in cluster.nodes:

        def agrees(node: Node = node) -> bool:
            return expected == sorted(
                (
                    member.get("name", ""),
                    member["peerURLs"],
                    member.get("clientURLs", []),
                    "isLearner" in member,
                )
                for member in members(node) or []
            )

        cluster.processes.wait_until(
            f"{node.name} lists the members {expected}", agrees, RETRY_SECONDS
        )


def members(asked: Node) -> list[Any] | None:
    """None during an outage."""
    response = asked.call("cluster/member/list", {"linearizable": True})
    return None if response.is_outage else list(response.json()["members"])


def _change(
    cluster: Cluster, node: Node, method: str, request_for: Callable[[Any], object]
) -> None:
    """Repeats `member METHOD` for a node until it succeeds, or turns out to have taken effect.

    `request_for` gets the node's entry in the member list, or None if it has none. It returns the
    request, or None if there is nothing left to do. Retries are needed because etcd refuses changes
    for seconds after a restart.
    """
    asked = cluster.other_than(node)
    last = ""

    def is_done() -> bool:
        nonlocal last
        listed = members(asked)
        if listed is None:
            return False

        entries = (member for member in listed if node.peer_url in member["peerURLs"])
        request = request_for(next(entries, None))
        if request is None:
            return True

        response = asked.call(f"cluster/member/{method}", request)
        last = f"; the last response was {response}"
        return response.is_ok

    cluster.processes.poll(
        f"`member {method}` of {node.name} succeeds",
        is_done,
        poll_seconds=RETRY_SECONDS,
        explain=lambda _: last,
    )
