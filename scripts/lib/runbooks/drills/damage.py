"""Stores that are corrupt, or whose data differs from the majority's.

`@scenario` names the runbook that a function tests, and any programs that it needs. `drill` acts as
the operator, and checks that the runbook contains the commands and messages that the test uses.
"""

import re
import shutil

from launcher.disk import MEGABYTE
from launcher.node import Node

from ..catalog import scenario
from ..cluster import DrillCluster
from ..drill import Drill
from .space import compact_to_current_revision

# Enough values to push the first ones out of memory, and into a file.
VALUE_COUNT = 9
# The log position at which both histories in `_create_divergent_member` end. Both numbers exceed
# what a cluster reaches by starting twice and serving the applications.
LAST_TERM = 8
LAST_INDEX = 60
HARDWARE_CHECK_SKIP_REASON = "the damage is made in a file"


def _write_values(node: Node) -> None:
    for number in range(VALUE_COUNT):
        node.must_put(f"key/{number}", MEGABYTE)


def _stop_and_corrupt_value(drill: Drill, cluster: DrillCluster, node: Node) -> None:
    """Leaves the node stopped, with wrong bytes in the value of `key/0`."""
    cluster.stop(node)
    oldest_value_file = min(node.data.glob("store/*/values/*"))
    with oldest_value_file.open("r+b") as file:
        file.seek(MEGABYTE // 2)
        file.write(bytes(64))
    for command in ["dmesg", "smartctl -a DEVICE"]:
        drill.skip_command(command, HARDWARE_CHECK_SKIP_REASON)


def _start_single_node_with_corrupt_value(drill: Drill) -> tuple[DrillCluster, Node]:
    cluster = drill.create_cluster({"snapshot-count": 5}, size=1).start_all()
    node = cluster.nodes[0]
    first_segment = min(node.data.glob("wal/*.wal"))
    _write_values(node)

    # With a complete log, the node would repair the damage by rebuilding its store.
    drill.wait(
        "the log is purged",
        lambda: node.put("filler", MEGABYTE).is_ok and not first_segment.exists(),
        poll_seconds=0,
    )

    _stop_and_corrupt_value(drill, cluster, node)
    cluster.start_node(node)
    drill.wait_for_status_problem("store-damaged", node)
    return cluster, node


@scenario("QuorateStoreDamaged")
def another_member_has_the_value(drill: Drill) -> None:
    cluster = drill.create_cluster().start_all()
    node = cluster.followers()[0]
    _write_values(node)
    _stop_and_corrupt_value(drill, cluster, node)
    cluster.start_node(node)

    drill.wait_for_log(node.process, "the store is damaged")
    drill.wait_for_log(node.process, "repaired damage in the store")
    drill.wait_for_status_problem("disk-error", node)
    drill.run_shell(f"ETCDCTL_ENDPOINTS={node.client_url} quorate get key/0 >/dev/null")

    # Restarts the node with an empty data directory.
    cluster.replace_disk(node)
    drill.wait_until_healthy()


@scenario("QuorateStoreDamaged", "jq")
def the_only_copy_is_deleted(drill: Drill) -> None:
    _, node = _start_single_node_with_corrupt_value(drill)
    drill.check(
        "key/0" in drill.wait_for_log(node.process, "no other member has supplied"),
        "the log does not name the key",
    )

    drill.run_from_runbook("quorate del KEY", {"KEY": "key/0"})
    compact_to_current_revision(drill)
    drill.wait_until_healthy(voters=1, allowed_problem="disk-error")


@scenario("QuorateStoreDamaged", findings=("store-damaged",))
def the_only_copy_is_salvaged(drill: Drill) -> None:
    cluster, node = _start_single_node_with_corrupt_value(drill)
    advice = drill.wait_for_advice("store-damaged")

    cluster.stop(node)
    # Exit code 3 means that the backup is partial.
    drill.run_from_runbook("quorate salvage DIR --to salvaged.db", {"DIR": node.data}, code=3)
    report = drill.follow(advice, {"DATA_DIR": node.data, "FILE": "printed.db"}, code=3)
    drill.check("key/0" in report, "the report does not name the key")

    node.data = drill.folder / "restored"
    # The node has --join, so the restore must name the members.
    member_flags = (
        f"--name {node.name} --initial-advertise-peer-urls {node.peer_url} --initial-cluster "
        f"{node.name}={node.peer_url}"
    )
    restore = drill.find_advice(report, "quorate snapshot restore")
    drill.follow(restore, {"NEW-DIR": f"{node.data} {member_flags}"})

    cluster.start_all()
    node.must_put("key/0")
    drill.wait_until_healthy(voters=1)
    drill.run_shell(f"quorate get key/{VALUE_COUNT - 1} >/dev/null")


def _write_and_stop_at_fixed_log_position(drill: Drill, cluster: DrillCluster, value: str) -> None:
    """Starts the cluster, sets `key` to `value`, and stops the cluster.

    Its log always ends at the same index, term and leader, so that Raft sees no difference.
    """
    cluster.start_all()
    first, second, last = cluster.nodes

    # Each transfer begins a new term. The one after the loop makes `first` the leader of
    # `LAST_TERM`.
    while cluster.leader().metric("quorate_raft_term") < LAST_TERM - 1:
        successor = last if cluster.leader() is second else second
        drill.run_shell(f"quorate move-leader {successor.member_id()}")
    drill.run_shell(f"quorate move-leader {first.member_id()}")

    drill.run_shell(f"quorate put key {value}")
    while first.metric("quorate_raft_last_index") < LAST_INDEX:
        # Deleting a key that does not exist adds a log entry, but no revision.
        first.call("kv/deleterange", {"key": "AA=="}).json()
    drill.wait(
        "the last member has applied all",
        lambda: last.metric("etcd_server_proposals_applied_total") >= LAST_INDEX,
    )
    drill.check(
        last.metric("quorate_raft_term") == LAST_TERM, "an election has disturbed the forgery"
    )

    cluster.stop(last)
    cluster.kill()


def _create_divergent_member(drill: Drill, cluster: DrillCluster) -> Node:
    """Returns a member whose store differs from the others' at the same log position.

    The cluster runs twice from the same copy of its data, and writes a different value each time.
    The last member then gets its store from the first run.
    """
    cluster.start_all()
    cluster.kill()
    divergent, copies = cluster.nodes[-1], drill.folder / "copies"
    for node in cluster.nodes:
        shutil.copytree(node.data, copies / node.name)

    _write_and_stop_at_fixed_log_position(drill, cluster, "wrong")
    (divergent.data / "store").rename(copies / "store")

    for node in cluster.nodes:
        shutil.rmtree(node.data)
        (copies / node.name).rename(node.data)
    _write_and_stop_at_fixed_log_position(drill, cluster, "right")

    shutil.rmtree(divergent.data / "store")
    (copies / "store").rename(divergent.data / "store")
    return divergent


@scenario("QuorateDataDiffer", findings=("data-differ",))
def a_member_has_the_store_of_another_past(drill: Drill) -> None:
    cluster = drill.create_cluster()
    divergent = _create_divergent_member(drill, cluster)
    for node in cluster.nodes:
        cluster.start_node(node, {"corrupt-check-time": "2s"})
    drill.wait(
        "the alarm is raised", lambda: cluster.nodes[0].metric("quorate_alarms", "CORRUPT") > 0
    )

    drill.wait_for_status_problem("data-differ", divergent)
    divergent_id = divergent.member_id()
    advice = drill.wait_for_advice("data-differ")
    # The list of alarms prints member IDs in decimal.
    drill.wait_for_output("quorate alarm list", "CORRUPT", pattern=str(int(divergent_id, 16)))
    drill.wait_for_output("quorate member list", pattern=f"{divergent_id} .* {divergent.name} ")

    hash_by_url = dict(
        re.findall(
            r"(http://[\d.:]+)\W+(\d+)", drill.run_from_runbook("quorate endpoint hashkv --cluster")
        )
    )
    hashes = list(hash_by_url.values())
    drill.check(
        len(hashes) == 3 and hashes.count(hash_by_url[divergent.client_url]) == 1,
        "the hashes do not single the member out",
    )
    drill.skip_command("dmesg", HARDWARE_CHECK_SKIP_REASON)

    cluster.stop(divergent)
    # The printed command consists of the runbook's two.
    for command in ["quorate member remove ID", "quorate alarm disarm"]:
        expected = drill.runbook.require_command(command).replace("ID", divergent_id)
        drill.check(expected in advice.command, f"`{advice.command}` lacks `{expected}`")
    drill.follow(advice)
    cluster.replace_disk(divergent)
    drill.wait_until_healthy()
    drill.check(
        "right" in drill.run_shell(f"ETCDCTL_ENDPOINTS={divergent.client_url} quorate get key"),
        "the member still has the wrong value",
    )
