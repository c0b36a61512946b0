"""The faults. Each gets the members' numbers, the leader's first."""

import shutil
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import permutations

from .network import Flaw
from .slow_read import read_slowly
from .trio import Trio

Members = Sequence[int]

# Go's resolver keeps the hosts file for 5 s.
NAMES_KEPT_SECONDS = 6
THIN_BYTES_PER_SECOND = 125_000


@dataclass(frozen=True)
class Fault:
    title: str
    strike: Callable[[Trio, Members], None]
    # The members that must serve, by their place in `Members`. If there are none, any may.
    sound: tuple[int, ...] = (1, 2)
    prepare: Callable[[Trio], None] = lambda _: None
    writes_large_values: bool = False
    # The history lacks what the fault itself writes.
    writes_other_keys: bool = False
    is_only_for_quorate: bool = False
    # Three election timeouts.
    pause_seconds_max: float = 3


def _of_leader(flaw: Flaw, *, only_to_it: bool = False) -> Callable[[Trio, Members], None]:
    def strike(trio: Trio, members: Members) -> None:
        for follower in members[1:]:
            trio.network.impair(follower, members[0], flaw)
            if not only_to_it:
                trio.network.impair(members[0], follower, flaw)

    return strike


def _cut_one_link(trio: Trio, members: Members) -> None:
    for source, destination in permutations(members[:2]):
        trio.network.impair(source, destination, Flaw(bytes_max=0))


def _lengthen_round_trips(trio: Trio, members: Members) -> None:
    for source, destination in permutations(members, 2):
        trio.network.impair(source, destination, Flaw(delay_seconds=0.3))


def _kill_leader_without_names(trio: Trio, members: Members) -> None:
    trio.names.fail()
    trio.processes.sleep(NAMES_KEPT_SECONDS)
    trio.nodes[members[0]].process.kill()


def _block_logs(trio: Trio, _members: Members) -> None:
    for pipe in trio.pipes:
        pipe.block()


def _restart_in_turn(trio: Trio, members: Members) -> None:
    for node in (trio.nodes[member] for member in members):
        trio.stop(node)
        trio.start_node(node)
        trio.wait_for(node)


def _replace_disks_in_turn(trio: Trio, members: Members) -> None:
    for node in (trio.nodes[member] for member in members):
        node.process.kill()
        shutil.rmtree(node.data)
        trio.start_node(node)
        trio.wait_for(node)


ALL = (0, 1, 2)
FAULTS = {
    "mtu": Fault("the leader's link drops large packets", _of_leader(Flaw(bytes_max=1400))),
    "firewall": Fault("a firewall closes the leader's peer port", _of_leader(Flaw(drops_calls=True), only_to_it=True)),
    "thin": Fault(
        "the leader's link has 1 Mbit/s, with values of 1 MB",
        _of_leader(Flaw(bytes_per_second=THIN_BYTES_PER_SECOND)),
        writes_large_values=True,
    ),
    "one-link": Fault("only the link between the leader and one follower fails", _cut_one_link, ALL),
    # A read takes up to five round trips.
    "latency": Fault("all round trips rise to 600 ms", _lengthen_round_trips, ALL, pause_seconds_max=3.5),
    "dns": Fault("DNS is down, and the leader dies", _kill_leader_without_names),
    "leader-disk": Fault("the leader's disk stalls", lambda trio, members: trio.stall_disk(members[0]), prepare=Trio.give_disks),
    "follower-disk": Fault("a follower's disk stalls", lambda trio, members: trio.stall_disk(members[1]), (0, 2), Trio.give_disks),
    "slow-read": Fault(
        "one read at the leader waits for the disk",
        lambda trio, members: read_slowly(trio, trio.nodes[members[0]]),
        ALL,
        Trio.give_disks,
        writes_other_keys=True,
        is_only_for_quorate=True,
    ),
    "log": Fault("nobody reads the logs", _block_logs, ALL, Trio.give_log_pipes),
    "restart": Fault("all members are restarted in turn", _restart_in_turn, ()),
    "replace": Fault("all disks are replaced in turn with `--join`", _replace_disks_in_turn, (), Trio.let_join, is_only_for_quorate=True),
}
