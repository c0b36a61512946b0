"""Faults between members, each of which has a network namespace.

A link is the network path between two members, and `cluster.repair` restores all links.

`@scenario` names the runbook that a function tests, and any programs that it needs. `drill` acts as
the operator, and checks that the runbook contains the commands and messages that the test uses.
"""

import re
import signal
import time
from dataclasses import dataclass

from launcher.network import LinkImpairment

from ..catalog import scenario
from ..cluster import DrillCluster
from ..drill import Drill


@dataclass(frozen=True)
class BurstLoss(LinkImpairment):
    """Drops all packets in two of every three seconds.

    TCP resends single packets in time, so heartbeats fail only if all are lost for more than 1.5 s.
    """

    def drops(self, packet: bytes) -> bool:
        return time.monotonic() % 3 < 2


@scenario("QuorateMemberBehind", needs_root=True)
def a_firewall_closes_a_peer_port(drill: Drill) -> None:
    cluster = drill.create_cluster(has_network=True).start_all()
    leader, node = cluster.leader(), cluster.followers()[0]
    cluster.close_peer_port(node)
    drill.wait(
        "the leader finds a member unhealthy",
        lambda: leader.metric("quorate_autopilot_healthy") == 0,
    )

    drill.wait_for_status_problem("peer-port-closed", node)
    drill.wait_for_output(
        "quorate cluster autopilot", "unreachable", pattern=f"{node.name} .*unreachable"
    )

    cluster.repair()
    drill.wait_until_healthy()


@scenario("QuorateMemberBehind")
def a_member_no_longer_exists(drill: Drill) -> None:
    # With --reap-after=0, the leader never removes an unreachable member by itself.
    cluster = drill.create_cluster({"reap-after": 0}).start_all()
    dead_node = cluster.add("n4")
    cluster.start_node(dead_node)
    cluster.wait_for(dead_node)
    dead_node.process.kill()
    drill.wait(
        "the leader finds a member unhealthy",
        lambda: cluster.leader().metric("quorate_autopilot_healthy") == 0,
    )

    autopilot_table = drill.wait_for_output(
        "quorate cluster autopilot", "unreachable", pattern=r"\| \w+ .*unreachable"
    )
    unreachable_id = re.findall(r"\| (\w+) .*unreachable", autopilot_table)[0]
    drill.run_from_runbook("quorate member remove ID", {"ID": unreachable_id})
    drill.wait_until_healthy()


@scenario("QuorateHeartbeatsLost", "ping", needs_root=True)
def a_link_loses_packets(drill: Drill) -> None:
    cluster = drill.create_cluster(has_network=True)
    node = cluster.nodes[2]
    cluster.flags_by_node[node] = {"leader-priority": 0}
    cluster.start_all()
    drill.wait("another member leads", lambda: cluster.leader() is not node)
    receiver_id = node.member_id()

    # Both links to the node lose packets. Otherwise leadership would move to the member whose link
    # to it is healthy.
    for source in cluster.nodes[:2]:
        cluster.impair(source, node, BurstLoss())
    send_failures_metric = "etcd_network_peer_sent_failures_total"
    drill.wait(
        "heartbeats fail",
        lambda: any(
            sender.metric(send_failures_metric, f'To="{receiver_id}"') >= 2
            for sender in cluster.nodes[:2]
        ),
    )

    drill.wait_for_output("quorate member list", pattern=f"{receiver_id} .* {node.name} ")
    # The leader's command prefix runs the ping in its network namespace, which stands for its
    # machine.
    ping_placeholders = {
        "ping": " ".join([*cluster.command_prefixes[cluster.leader()], "ping"]),
        "HOST": node.host,
    }
    drill.wait_for_output(
        "ping -c 25 -i 0.2 HOST",
        placeholders=ping_placeholders,
        pattern=r" [1-9][\d.]*% packet loss",
    )
    drill.run_from_runbook("quorate status")

    cluster.repair()
    drill.wait_until_healthy()

    other = cluster.followers()[0]
    drill.run_from_runbook("quorate move-leader ID", {"ID": other.member_id()})
    drill.check(cluster.leader() is other, "the leadership has not moved")
    drill.wait_until_healthy()


@scenario("QuorateLeaderChanges", needs_root=True)
def leaders_lose_their_link_or_pause(drill: Drill) -> None:
    cluster = drill.create_cluster(has_network=True).start_all()
    first_leader = cluster.leader()
    cluster.cut_links(first_leader, cluster.followers()[0])
    drill.wait_for_log(first_leader.process, "transferring leadership, because")
    cluster.repair()
    cluster.wait_until_ready()

    # The alert fires above four changes of the leader. The metric also counts the first election.
    while first_leader.metric("etcd_server_leader_changes_seen_total") <= 5:
        _pause_leader(drill, cluster)

    drill.wait_for_output("quorate status", "UP")
    drill.wait_for_log(cluster.leader().process, "starting an election")

    cluster.flags |= {"heartbeat-interval": 200, "election-timeout": 2000}
    for node in cluster.nodes:
        cluster.restart(node)
    drill.wait_until_healthy()


def _pause_leader(drill: Drill, cluster: DrillCluster) -> None:
    """Suspends the leader until another is elected, as on a machine without CPU time."""
    leader, followers = cluster.leader(), cluster.followers()
    leader.process.send(signal.SIGSTOP)
    drill.wait("another member leads", lambda: any(node.is_leader() for node in followers))
    leader.process.send(signal.SIGCONT)
    cluster.wait_until_ready()


@scenario("QuorateMemberBehind", needs_root=True, findings=("member-unreachable",))
def a_machine_never_responds_again(drill: Drill) -> None:
    cluster = drill.create_cluster({"reap-after": 0}, has_network=True).start_all()
    node = cluster.followers()[0]
    cluster.cut_links(node)
    node.process.kill()

    drill.follow_finding("member-unreachable")

    cluster.repair()
    cluster.replace_disk(node)
    drill.wait_until_healthy()


@scenario("QuorateCallsFail", needs_root=True)
def clients_use_a_member_that_is_cut_off(drill: Drill) -> None:
    cluster = drill.create_cluster(has_network=True).start_all()
    node = cluster.followers()[0]
    cluster.cut_links(node)

    def has_failed_calls() -> bool:
        drill.try_shell(
            f"ETCDCTL_ENDPOINTS={node.client_url} quorate put key value --command-timeout 2s"
        )
        return node.metric("grpc_server_handled_total", 'grpc_code="Unavailable"') > 0

    drill.wait("calls end with Unavailable", has_failed_calls)
    drill.wait_for_output(
        "quorate health 'URL/readyz?verbose'", "[-]", placeholders={"URL": node.client_url}
    )
    drill.wait_for_status_problem("member-unreachable", node)
    drill.check(
        node.metric(drill.runbook.require_mention("quorate_requests_waiting_for_memory")) == 0,
        "requests wait for memory",
    )

    cluster.stop(node)
    drill.run_shell("quorate put moved yes")
    cluster.repair()
    cluster.start_node(node)
    drill.wait_until_healthy()
    drill.check(node.put("key").is_ok, "the member still fails calls")
