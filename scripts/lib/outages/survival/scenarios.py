"""The outages.

Each gives the cue `during`, the signal at which the client programs make their calls, and ends with
all members running. `Programs.node` is the follower that they connect to if there is no proxy. A
use is one kind of call by one client, and a setup says whether clients use a proxy and TLS.
"""

import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

from launcher.node import Node
from launcher.processes import WaitTimeout

from .deployment import SETUPS
from .programs import Programs

FAULT_SECONDS = 8
# etcdctl repeats its calls, and makes them as soon as the member has noticed the fault.
ETCDCTL_CALLS_AT_SECONDS = 3
# The other clients try only once, and etcd holds a request for 7 s. They call late in the fault, so
# that the cluster recovers within that time.
OTHER_CALLS_AT_SECONDS = 7
# How long one member runs before the others start. Calls come early in that time, because a member
# that is starting holds them for longer than those 7 s.
HEAD_START_SECONDS = 10
HEAD_START_CALLS_AT_SECONDS = 2
CALL_SECONDS_MAX = 10
SHORT_TOKEN_TTL_SECONDS = 10
# Leaves time for the Go client's backoff after all members were down.
LONG_SESSION_TTL_SECONDS = 60


@dataclass(frozen=True)
class Outage:
    inject: Callable[[Programs], None]
    # Whether the fault is worse for connections to the other members than to `Programs.node`.
    hits_other_members: bool = False
    # Whether `Programs.node` accepts connections that it cannot serve, while the others could.
    traps_new_connections: bool = False
    needs_disks: bool = False
    # An intended difference from etcd: a member that lags makes the Go client resume its watches
    # elsewhere, and may first send one progress notification.
    moves_go_watches: bool = False
    # etcdctl renews its lease after a third of this, and so at least once during the fault.
    session_ttl_seconds: int = 3 * FAULT_SECONDS
    # If this is set, only the uses that keep a token in use run.
    token_ttl_seconds: int | None = None


def _other_nodes(programs: Programs) -> list[Node]:
    return [node for node in programs.deployment.nodes if node is not programs.node]


def _call_during_fault(programs: Programs) -> None:
    processes = programs.deployment.processes
    began = time.monotonic()

    processes.sleep(ETCDCTL_CALLS_AT_SECONDS)
    programs.give_cue("during", ["etcdctl"])
    processes.sleep(began + OTHER_CALLS_AT_SECONDS - time.monotonic())
    programs.give_cue("during")
    processes.sleep(began + FAULT_SECONDS - time.monotonic())


def _lose_quorum(programs: Programs, *, restarts_survivor: bool = False) -> None:
    deployment = programs.deployment
    for node in _other_nodes(programs):
        node.process.kill()
    if restarts_survivor:
        deployment.stop(programs.node)
        deployment.start_node(programs.node)
        deployment.wait_until_listening(programs.node)

    _call_during_fault(programs)
    for node in _other_nodes(programs):
        deployment.start_node(node)


def _cut_off_node(programs: Programs) -> None:
    programs.deployment.cut_links(programs.node)
    _call_during_fault(programs)
    programs.deployment.repair()


def _stall_disk(programs: Programs) -> None:
    deployment = programs.deployment
    deployment.disks[programs.node].freeze()
    # A write that the member cannot store makes it fall behind.
    deployment.etcdctl("put /other value", node=deployment.leader())
    _call_during_fault(programs)
    deployment.repair()


def _restart_in_turn(programs: Programs) -> None:
    """The calls are made once the leader has stopped. `Programs.node` is restarted last."""
    deployment = programs.deployment
    leader = deployment.leader()
    deployment.stop(leader)
    programs.give_cue("during")
    deployment.start_node(leader)
    deployment.wait_for(leader)

    # Otherwise, the speed of the machine would decide which calls the next restart interrupts.
    with suppress(WaitTimeout):
        uses = programs.uses.values()
        deployment.processes.wait_until(
            "all calls have ended",
            lambda: not any(use.pending_cue for use in uses),
            seconds_max=CALL_SECONDS_MAX,
        )

    for node in [*_other_nodes(programs), programs.node]:
        if node is not leader:
            deployment.restart(node)


def _restart_all(programs: Programs) -> None:
    programs.deployment.kill()
    _call_during_fault(programs)
    programs.deployment.start_all_without_waiting()


def _start_staggered(programs: Programs) -> None:
    deployment = programs.deployment
    deployment.kill()
    deployment.start_node(programs.node)
    deployment.wait_until_listening(programs.node)

    deployment.processes.sleep(HEAD_START_CALLS_AT_SECONDS)
    programs.give_cue("during")
    deployment.processes.sleep(HEAD_START_SECONDS - HEAD_START_CALLS_AT_SECONDS)
    for node in _other_nodes(programs):
        deployment.start_node(node)


def _add_node(programs: Programs) -> None:
    node = programs.deployment.add_member()
    programs.give_cue("during")
    programs.deployment.wait_for(node)
    programs.deployment.wait_until_balancer_uses_all_members()


def _outlive_token_ttl(programs: Programs) -> None:
    """Tokens that are older than their TTL reach a new member and a restarted one."""
    deployment = programs.deployment
    deployment.processes.sleep(SHORT_TOKEN_TTL_SECONDS)
    follower = next(node for node in deployment.followers() if node is not programs.node)

    _add_node(programs)
    deployment.restart(follower)
    deployment.wait_until_balancer_uses_all_members()
    deployment.processes.sleep(SHORT_TOKEN_TTL_SECONDS / 2)


# The outage without any fault, in which everything must survive.
NO_OUTAGE = "none"
OUTAGES = {
    NO_OUTAGE: Outage(lambda programs: programs.give_cue("during")),
    "lost-quorum": Outage(_lose_quorum, hits_other_members=True),
    "cut-off": Outage(_cut_off_node, traps_new_connections=True),
    "stalled-disk": Outage(
        _stall_disk, traps_new_connections=True, needs_disks=True, moves_go_watches=True
    ),
    "rolling-restart": Outage(_restart_in_turn),
    "restart-without-quorum": Outage(
        lambda programs: _lose_quorum(programs, restarts_survivor=True),
        session_ttl_seconds=LONG_SESSION_TTL_SECONDS,
    ),
    "full-restart": Outage(_restart_all, session_ttl_seconds=LONG_SESSION_TTL_SECONDS),
    "staggered-start": Outage(_start_staggered, session_ttl_seconds=LONG_SESSION_TTL_SECONDS),
    "added-node": Outage(_add_node),
    "old-tokens": Outage(_outlive_token_ttl, token_ttl_seconds=SHORT_TOKEN_TTL_SECONDS),
}


def can_run_in_setup(outage: str, setup: str) -> bool:
    """Whether the outage can run in the setup: one about tokens needs users."""
    return SETUPS[setup].is_secure or OUTAGES[outage].token_ttl_seconds is None
