"""The faults.

Each is a function that gets the cluster and its members, the leader first. `Cluster.repair` undoes
it.
"""

import shutil
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import permutations

from launcher.network import LinkImpairment
from launcher.node import Node

from .cluster import Cluster
from .slow_read import read_slowly

Members = Sequence[Node]
Inject = Callable[[Cluster, Members], None]

# etcd is written in Go, whose resolver caches the hosts file for 5 s.
HOSTS_CACHE_SECONDS = 6
LOW_BYTES_PER_SECOND = 125_000
# Indexes into `Members`.
LEADER, FIRST_FOLLOWER, SECOND_FOLLOWER = 0, 1, 2
# Values of `Fault.must_serve`.
ALL_MEMBERS = (LEADER, FIRST_FOLLOWER, SECOND_FOLLOWER)
ANY_MEMBER = ()
FAULTS: dict[str, "Fault"] = {}


@dataclass
class Fault:
    """A decorator that adds its function to `FAULTS`."""

    name: str
    title: str
    # The indexes of the members that must keep serving. If empty, any one member is enough.
    must_serve: tuple[int, ...] = (FIRST_FOLLOWER, SECOND_FOLLOWER)
    prepare: Callable[[Cluster], None] = lambda _: None
    writes_large_values: bool = False
    # Whether the fault writes keys itself, which the recorded history does not contain.
    writes_other_keys: bool = False
    is_only_for_quorate: bool = False
    # The longest pause that passes. The default is three election timeouts.
    pause_seconds_max: float = 3

    def __call__(self, inject: Inject) -> Inject:
        self.inject = inject
        FAULTS[self.name] = self
        return inject


@Fault("mtu", "the leader's link drops large packets")
def _drop_large_packets(cluster: Cluster, members: Members) -> None:
    cluster.impair_links(members[LEADER], LinkImpairment(bytes_max=1400))


@Fault("firewall", "a firewall closes the leader's peer port")
def _close_peer_port(cluster: Cluster, members: Members) -> None:
    cluster.close_peer_port(members[LEADER])


@Fault("thin", "the leader's link has 1 Mbit/s, with values of 1 MB", writes_large_values=True)
def _limit_bandwidth(cluster: Cluster, members: Members) -> None:
    cluster.impair_links(members[LEADER], LinkImpairment(bytes_per_second=LOW_BYTES_PER_SECOND))


@Fault(
    "one-link", "only the link between the leader and one follower fails", must_serve=ALL_MEMBERS
)
def _cut_one_link(cluster: Cluster, members: Members) -> None:
    cluster.cut_links(members[LEADER], members[FIRST_FOLLOWER])


# A read takes up to five round trips.
@Fault("latency", "all round trips rise to 600 ms", must_serve=ALL_MEMBERS, pause_seconds_max=3.5)
def _lengthen_round_trips(cluster: Cluster, members: Members) -> None:
    for source, destination in permutations(members, 2):
        cluster.impair(source, destination, LinkImpairment(delay_seconds=0.3))


@Fault("dns", "DNS is down, and the leader dies")
def _kill_leader_without_dns(cluster: Cluster, members: Members) -> None:
    cluster.name_resolution.fail()
    cluster.processes.sleep(HOSTS_CACHE_SECONDS)
    members[LEADER].process.kill()


@Fault("leader-disk", "the leader's disk stalls", prepare=Cluster.attach_loop_disks)
def _stall_leader_disk(cluster: Cluster, members: Members) -> None:
    cluster.disks[members[LEADER]].freeze()


@Fault(
    "follower-disk",
    "a follower's disk stalls",
    must_serve=(LEADER, SECOND_FOLLOWER),
    prepare=Cluster.attach_loop_disks,
)
def _stall_follower_disk(cluster: Cluster, members: Members) -> None:
    cluster.disks[members[FIRST_FOLLOWER]].freeze()


@Fault(
    "slow-read",
    "one read at the leader waits for the disk",
    must_serve=ALL_MEMBERS,
    prepare=Cluster.attach_loop_disks,
    writes_other_keys=True,
    is_only_for_quorate=True,
)
def _delay_one_read(cluster: Cluster, members: Members) -> None:
    read_slowly(cluster, members[LEADER])


@Fault("log", "nobody reads the logs", must_serve=ALL_MEMBERS, prepare=Cluster.attach_log_pipes)
def _block_logs(cluster: Cluster, _members: Members) -> None:
    for pipe in cluster.pipes:
        pipe.block()


@Fault("restart", "all members are restarted in turn", must_serve=ANY_MEMBER)
def _restart_in_turn(cluster: Cluster, members: Members) -> None:
    for node in members:
        cluster.restart(node)


@Fault(
    "replace",
    "all disks are replaced in turn with `--join`",
    must_serve=ANY_MEMBER,
    prepare=Cluster.enable_join,
    is_only_for_quorate=True,
)
def _replace_disks_in_turn(cluster: Cluster, members: Members) -> None:
    for node in members:
        node.process.kill()
        shutil.rmtree(node.data)
        cluster.start_node(node)
        cluster.wait_for(node)
