"""Disks that are full, stuck or slow. They are loop devices.

`@scenario` names the runbook that a function tests, and any programs that it needs. `drill` acts as
the operator, and checks that the runbook contains the commands and messages that the test uses.
"""

import os
import shutil
import signal

from launcher.disk import MEGABYTE, Disk
from launcher.node import Node

from ..catalog import scenario
from ..cluster import DrillCluster
from ..drill import Drill

DF_FULL_PATTERN = r" 100% "


def _write_to_full_disks(leader: Node, disks: list[Disk]) -> None:
    """Fills the disks, and writes a large value.

    A node whose disk is full frees space by deleting a file that it keeps as a reserve. Each call
    therefore fills the disks again, as another program might.
    """
    for disk in disks:
        disk.fill()
    leader.put("large", MEGABYTE)


@scenario("QuorateWritesBlocked", needs_root=True)
def the_disks_of_both_followers_are_full(drill: Drill) -> None:
    cluster = drill.create_cluster()
    disks = {node: cluster.attach_loop_disk(node) for node in cluster.nodes}
    cluster.start_all()
    leader, followers = cluster.leader(), cluster.followers()

    def is_blocked() -> bool:
        _write_to_full_disks(leader, [disks[node] for node in followers])
        # The failure tolerance is negative if fewer than a quorum of voters are healthy.
        return leader.metric("quorate_autopilot_failure_tolerance") < 0

    drill.wait("a majority stores nothing", is_blocked, poll_seconds=0)

    drill.wait_for_status_problem("disk-full", *followers)
    drill.wait_for_output("quorate status", "stalled")
    drill.wait_for_output(
        "df -h DIR", placeholders={"DIR": followers[0].data}, pattern=DF_FULL_PATTERN
    )
    drill.skip_command("dmesg", "a loop device has no errors of hardware")

    for node in followers:
        disks[node].free()
    drill.wait_until_healthy()


def _start_with_separate_wal(drill: Drill) -> tuple[DrillCluster, Node, Disk]:
    """Starts a cluster in which one follower has its store on a loop device, but not its log.

    Returns the cluster, that follower and the device.
    """
    cluster = drill.create_cluster()
    node = cluster.nodes[2]
    disk = cluster.attach_loop_disk(node)
    (drill.folder / "log").mkdir()
    # The log goes into `log/quorate`. With priority 0, the node leads only until another one can.
    cluster.flags_by_node[node] = {"wal-dir": drill.folder / "log", "leader-priority": 0}
    cluster.start_all()
    drill.wait("another member leads", lambda: cluster.leader() is not node)
    return cluster, node, disk


def _is_not_applying(node: Node) -> bool:
    """Whether the store lags by more than the few entries that may be in progress."""
    return (
        node.metric("etcd_server_proposals_committed_total")
        > node.metric("etcd_server_proposals_applied_total") + 3
    )


@scenario("QuorateStoreStalled", needs_root=True)
def the_disk_of_a_store_is_full(drill: Drill) -> None:
    cluster, node, disk = _start_with_separate_wal(drill)
    leader = cluster.leader()

    def is_stalled() -> bool:
        _write_to_full_disks(leader, [disk])
        return _is_not_applying(node) and not node.is_ready()

    drill.wait("the store applies nothing", is_stalled, poll_seconds=0)

    drill.wait_for_status_problem("disk-full", node)
    drill.wait_for_output("df -h DIR", placeholders={"DIR": node.data}, pattern=DF_FULL_PATTERN)

    disk.free()
    drill.wait_until_healthy()
    cluster.wait_for(node)


@scenario("QuorateStoreStalled", needs_root=True)
def the_disk_of_a_store_is_stuck(drill: Drill) -> None:
    cluster, node, disk = _start_with_separate_wal(drill)
    leader = cluster.leader()
    disk.freeze()
    drill.wait(
        "the store applies nothing",
        lambda: leader.put("large", MEGABYTE).is_ok and _is_not_applying(node),
        poll_seconds=0,
    )

    drill.wait_for_status_problem("disk-stalled", node)
    drill.skip_command("dmesg", "a frozen file system leaves no message")

    # A process that waits for a stuck disk does not exit, even after SIGKILL.
    node.process.may_exit = True
    node.process.send(signal.SIGKILL)
    drill.wait_for_status_problem("member-hangs", node)
    drill.check(
        not node.process.has_exited(), "the process has ended although its write has not returned"
    )

    # Thawing the file system simulates detaching the volume, or a reboot.
    disk.thaw()
    node.process.kill()
    shutil.rmtree(drill.folder / "log/quorate")
    cluster.replace_disk(node)
    drill.wait_until_healthy()


@scenario("QuorateSlowDisk", "strace", "iostat", "pidstat", needs_root=True)
def the_leader_syncs_slowly(drill: Drill) -> None:
    cluster = drill.create_cluster().start_all()
    node, other = cluster.leader(), cluster.followers()[0]

    # strace delays each sync of this process. The restarted node is not traced, which simulates the
    # faster disk to which its log is moved below.
    delay_flags = ["-e", "trace=fdatasync", "-e", "inject=fdatasync:delay_enter=600ms"]
    tracer = drill.processes.start(
        "strace", "strace", "-f", "-o", os.devnull, "-p", node.process.pid, *delay_flags
    )
    tracer.may_exit = True
    writer = drill.processes.start(
        "writer",
        "sh",
        "-c",
        "while :; do quorate put key value; sleep 0.2; done",
        ETCDCTL_ENDPOINTS=other.client_url,
    )

    sync_metric = "etcd_disk_wal_fsync_duration_seconds"
    drill.wait("syncs are slow", lambda: node.metric(f"{sync_metric}_sum") > 2)

    drill.wait_for_status_problem("disk-slow", node)
    drill.wait_for_output("iostat -x 1 2", "%util", "f_await")
    drill.wait_for_output("pidstat -d 1 2", pattern=rf" {other.process.pid} ")

    drill.run_from_runbook("quorate move-leader ID", {"ID": other.member_id()})
    drill.check(cluster.leader() is other, "the leadership has not moved")

    writer.kill()
    cluster.stop(node)
    (drill.folder / "fast").mkdir()
    # A plain `sync` would wait for all files of the machine.
    placeholders: dict[str, object] = {
        "/var/lib/quorate": node.data,
        "/mnt/log": drill.folder / "fast",
        "&& sync": "&& sync fast",
    }
    drill.run_from_runbook(
        "mv /var/lib/quorate/wal /mnt/log/quorate && sync",
        placeholders,
        link="disks.md#a-disk-for-the-log",
    )
    cluster.start_node(node, {"wal-dir": drill.folder / "fast"})
    drill.wait_until_healthy()
