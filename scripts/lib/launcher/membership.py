"""Changes and checks the list of members. It starts and stops no node."""

from collections.abc import Callable
from typing import Any

from .cluster import Cluster
from .node import Flags, Node
from .processes import Failure

# For the first start of a node that was added.
EXISTING_CLUSTER_FLAGS: Flags = {"initial-cluster-state": "existing"}
# kubeadm's interval between attempts to change the members.
RETRY_SECONDS = 0.5


def add(cluster: Cluster, node: Node, *, is_learner: bool) -> None:
    _change_with_retries(
        cluster,
        node,
        "add",
        lambda member: None if member else {"peerURLs": [node.peer_url], "isLearner": is_learner},
    )


def promote(cluster: Cluster, node: Node) -> None:
    def promotion_request(member: Any) -> object:
        if not member:
            raise Failure(f"{node.name} was added, but is no member")
        return {"ID": member["ID"]} if member.get("isLearner") else None

    _change_with_retries(cluster, node, "promote", promotion_request)


def remove(cluster: Cluster, node: Node) -> None:
    node.process.may_exit = True
    _change_with_retries(
        cluster, node, "remove", lambda member: {"ID": member["ID"]} if member else None
    )


def wait_until_all_agree(cluster: Cluster) -> None:
    """Waits until each node lists exactly the nodes of the cluster, as voters."""
    is_learner = False
    expected = sorted(
        (node.name, [node.peer_url], [node.client_url], is_learner) for node in cluster.nodes
    )
    for node in cluster.nodes:

        def lists_expected_members(node: Node = node) -> bool:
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
            f"{node.name} lists the members {expected}", lists_expected_members, RETRY_SECONDS
        )


def members(contact_node: Node) -> list[Any] | None:
    """The member list as `contact_node` reports it, or None during an outage."""
    response = contact_node.call("cluster/member/list", {"linearizable": True})
    return None if response.is_outage else list(response.json()["members"])


def _change_with_retries(
    cluster: Cluster, node: Node, method: str, request_for: Callable[[Any], object]
) -> None:
    """Repeats `member METHOD` for a node until it succeeds, or turns out to have taken effect.

    `request_for` gets the node's entry in the member list, or None if it has none. It returns the
    request, or None if the change is in effect. Retries are needed because etcd refuses changes for
    several seconds after a restart.
    """
    contact_node = cluster.other_than(node)
    last_response_note = ""

    def is_done() -> bool:
        nonlocal last_response_note
        listed = members(contact_node)
        if listed is None:
            return False

        entries = (member for member in listed if node.peer_url in member["peerURLs"])
        request = request_for(next(entries, None))
        if request is None:
            return True

        response = contact_node.call(f"cluster/member/{method}", request)
        last_response_note = f"; the last response was {response}"
        return response.is_ok

    cluster.processes.poll(
        f"`member {method}` of {node.name} succeeds",
        is_done,
        poll_seconds=RETRY_SECONDS,
        explain=lambda _: last_response_note,
    )
