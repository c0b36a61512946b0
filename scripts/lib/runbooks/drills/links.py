"""Faults between members, each of which has a network namespace."""

import re
import signal
import time
from dataclasses import dataclass

from launcher.network import LinkImpairment

from ..catalog import scenario
from ..cluster import Site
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
    site = drill.site(has_network=True).start_all()
    leader, node = site.leader(), site.followers()[0]
    site.close_peer_port(node)
    drill.wait(
        "the leader finds a member unhealthy",
        lambda: leader.metric("quorate_autopilot_healthy") == 0,
    )

    drill.wait_for_finding("peer-port-closed", node)
    drill.wait_for_output(
        "quorate cluster autopilot", "unreachable", pattern=f"{node.name} .*unreachable"
    )

    site.repair()
    drill.wait_until_healthy()


@scenario("QuorateMemberBehind")
def a_member_no_longer_exists(drill: Drill) -> None:
    site = drill.site({"reap-after": 0}).start_all()
    gone = site.add("n4")
    site.start_node(gone)
    site.wait_for(gone)
    gone.process.kill()
    drill.wait(
        "the leader finds a member unhealthy",
        lambda: site.leader().metric("quorate_autopilot_healthy") == 0,
    )

    shown = drill.wait_for_output(
        "quorate cluster autopilot", "unreachable", pattern=r"\| \w+ .*unreachable"
    )
    drill.run("quorate member remove ID", {"ID": re.findall(r"\| (\w+) .*unreachable", shown)[0]})
    drill.wait_until_healthy()


@scenario("QuorateHeartbeatsLost", "ping", needs_root=True)
def a_link_loses_packets(drill: Drill) -> None:
    site = drill.site(has_network=True)
    node = site.nodes[2]
    site.own_flags[node] = {"leader-priority": 0}
    site.start_all()
    drill.wait("another member leads", lambda: site.leader() is not node)
    to_id = node.member_id()

    # On both links, or else the leader would hand over to the member with the healthy one.
    for source in site.nodes[:2]:
        site.impair(source, node, BurstLoss())
    failures = "etcd_network_peer_sent_failures_total"
    drill.wait(
        "heartbeats fail",
        lambda: any(sender.metric(failures, f'To="{to_id}"') >= 2 for sender in site.nodes[:2]),
    )

    drill.wait_for_output("quorate member list", pattern=f"{to_id} .* {node.name} ")
    # The ping runs in the leader's network namespace, which stands for its machine.
    ping = {"ping": " ".join([*site.wrappers[site.leader()], "ping"]), "HOST": node.host}
    drill.wait_for_output("ping -c 25 -i 0.2 HOST", fill=ping, pattern=r" [1-9][\d.]*% packet loss")
    drill.run("quorate status")

    site.repair()
    drill.wait_until_healthy()

    other = site.followers()[0]
    drill.run("quorate move-leader ID", {"ID": other.member_id()})
    drill.check(site.leader() is other, "the leadership has not moved")
    drill.wait_until_healthy()


@scenario("QuorateLeaderChanges", needs_root=True)
def leaders_lose_their_link_or_pause(drill: Drill) -> None:
    site = drill.site(has_network=True).start_all()
    first = site.leader()
    site.cut_links(first, site.followers()[0])
    drill.wait_for_log(first.process, "transferring leadership, because")
    site.repair()
    site.wait_until_ready()

    # The alert fires above four changes of the leader.
    while first.metric("etcd_server_leader_changes_seen_total") <= 4:
        _pause_leader(drill, site)

    drill.wait_for_output("quorate status", "UP")
    drill.wait_for_log(site.leader().process, "starting an election")

    site.flags |= {"heartbeat-interval": 200, "election-timeout": 2000}
    for node in site.nodes:
        site.restart(node)
    drill.wait_until_healthy()


def _pause_leader(drill: Drill, site: Site) -> None:
    """Suspends the leader until another is elected, as on a machine without CPU time."""
    leader, followers = site.leader(), site.followers()
    leader.process.send(signal.SIGSTOP)
    drill.wait("another member leads", lambda: any(node.is_leader() for node in followers))
    leader.process.send(signal.SIGCONT)
    site.wait_until_ready()


@scenario("QuorateCallsFail", needs_root=True)
def clients_use_a_member_that_is_cut_off(drill: Drill) -> None:
    site = drill.site(has_network=True).start_all()
    node = site.followers()[0]
    site.cut_links(node)

    def has_failed_calls() -> bool:
        drill.attempt(
            f"ETCDCTL_ENDPOINTS={node.client_url} quorate put key value --command-timeout 2s"
        )
        return node.metric("grpc_server_handled_total", 'grpc_code="Unavailable"') > 0

    drill.wait("calls end with Unavailable", has_failed_calls)
    drill.wait_for_output(
        "quorate health 'URL/readyz?verbose'", "[-]", fill={"URL": node.client_url}
    )
    drill.wait_for_finding("member-unreachable", node)
    drill.check(
        node.metric(drill.runbook.quote("quorate_requests_waiting_for_memory")) == 0,
        "requests wait for memory",
    )

    site.stop(node)
    drill.run_shell("quorate put moved yes")
    site.repair()
    site.start_node(node)
    drill.wait_until_healthy()
    drill.check(node.put("key").is_ok, "the member still fails calls")
