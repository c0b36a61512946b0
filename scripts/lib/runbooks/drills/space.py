"""A quota or the leader's disk fills up.

`@scenario` names the runbook that a function tests, and any programs that it needs. `drill` acts as
the operator, and checks that the runbook contains the commands and messages that the test uses.
"""

import json
from itertools import count

from launcher.disk import MEGABYTE, Disk
from launcher.node import Node

from ..catalog import scenario
from ..drill import Drill

QUOTA_BYTES = 10 * MEGABYTE
# The size of `store.reserve`, the file in which a node sets disk space aside. Step 4 of the runbook
# tells the operator to free this much.
RESERVE_BYTES = 64 << 20
SAVE_BACKUP_COMMAND = "quorate snapshot save /elsewhere/backup.db"


def compact_to_current_revision(drill: Drill) -> None:
    drill.run_from_runbook(
        (
            'quorate compact --physical "$(quorate get any --prefix --count-only -w json | '
            'jq .header.revision)"'
        ),
        # The command is not in the runbook itself, but in this section, to which it links.
        link="sizing.md#freeing-space",
    )


@scenario("QuorateQuotaNearlyFull", "jq")
def nobody_compacts(drill: Drill) -> None:
    cluster = drill.create_cluster({"quota-backend-bytes": QUOTA_BYTES}).start_all()
    # The versions of this key fill 85% of the quota. The warning begins at 80%.
    for _ in range(17):
        cluster.nodes[0].must_put("app/state", MEGABYTE // 2)

    drill.wait_for_status_problem("quota-fills-up")
    drill.wait_for_output("quorate status", "STORE")
    statuses = json.loads(drill.run_from_runbook("quorate endpoint status -w json"))
    used = statuses[0]["Status"][drill.runbook.require_mention("dbSizeInUse")]
    drill.check(used > 0.8 * QUOTA_BYTES, f"only {used} bytes are in use")
    drill.wait_for_output(
        "quorate get PREFIX --prefix --count-only -w json",
        placeholders={"PREFIX": "app/"},
        pattern=r'"count":1\b',
    )

    compact_to_current_revision(drill)
    retention_flag = drill.runbook.require_mention("--auto-compaction-retention")
    cluster.flags[retention_flag.removeprefix("--")] = "1h"
    for node in cluster.nodes:
        cluster.restart(node)
    drill.wait_until_healthy()


def _write_versions(node: Node, key: str, total_bytes: float) -> None:
    """Fills the history with versions of one key."""
    version_count = 40
    for _ in range(version_count):
        node.must_put(key, int(total_bytes / version_count))


@scenario("QuorateQuotaNearlyFull", findings=("quota-fills-up",))
def history_fills_the_store(drill: Drill) -> None:
    cluster = drill.create_cluster({"quota-backend-bytes": QUOTA_BYTES}, size=1).start_all()
    _write_versions(cluster.nodes[0], "app/state", 0.85 * QUOTA_BYTES)

    drill.follow_finding("quota-fills-up", "compact")
    drill.wait_until_healthy(voters=1)


@scenario("QuorateFinding", findings=("never-compacted",))
def the_history_is_never_compacted(drill: Drill) -> None:
    flags = {"quota-backend-bytes": QUOTA_BYTES, "auto-compaction-retention": "0"}
    cluster = drill.create_cluster(flags, size=1).start_all()
    # The warning begins at half of the quota.
    _write_versions(cluster.nodes[0], "app/state", 0.6 * QUOTA_BYTES)

    drill.follow_finding("never-compacted")
    drill.wait_until_healthy(voters=1)


@scenario("QuoratePrefixQuotaNearlyFull", findings=("prefix-quota",))
def history_fills_a_prefix(drill: Drill) -> None:
    cluster = drill.create_cluster(size=1).start_all()
    drill.run_shell(f"quorate quota set app/ --bytes {MEGABYTE}")
    _write_versions(cluster.nodes[0], "app/state", 0.85 * MEGABYTE)

    drill.follow_finding("prefix-quota")
    drill.wait_until_healthy(voters=1)


def _reject_undo_at_quota(drill: Drill) -> tuple[str, str]:
    """Returns the command that undoes a deletion, and its error."""
    cluster = drill.create_cluster(size=1).start_all()
    drill.run_shell(f"quorate quota set app/ --bytes {MEGABYTE}")
    cluster.nodes[0].must_put("app/state", MEGABYTE * 6 // 10)
    deletion = json.loads(drill.run_shell("quorate del app/state -w json"))["header"]["revision"]
    undo = f"quorate undo {deletion} --yes"
    rejection = drill.try_shell(undo)
    drill.check(rejection.code == 1, "the quota has not rejected the undo")
    return undo, rejection.text


@scenario("QuoratePrefixQuotaNearlyFull")
def the_error_of_an_undo_is_followed(drill: Drill) -> None:
    undo, error = _reject_undo_at_quota(drill)
    drill.follow(drill.find_advice(error, "quorate "))
    drill.run_shell(undo)


@scenario("QuoratePrefixQuotaNearlyFull", findings=("prefix-quota",))
def status_is_followed_after_a_rejected_undo(drill: Drill) -> None:
    undo, _ = _reject_undo_at_quota(drill)
    # A warning is not enough here, because the operator is known to need the history.
    drill.follow_finding("prefix-quota")
    drill.run_shell(undo)


@scenario("QuoratePrefixQuotaNearlyFull", findings=("prefix-quota",))
def a_prefix_fills_its_quota(drill: Drill) -> None:
    set_quota = "quorate quota set PREFIX --bytes SIZE --keys COUNT"
    cluster = drill.create_cluster().start_all()
    drill.run_from_runbook(set_quota, {"PREFIX": "app/", "SIZE": "1MB", "COUNT": "10"})
    # These keys use 90% of the quota. The warning begins at 80%.
    for number in range(9):
        cluster.nodes[0].must_put(f"app/{number}", 100)

    drill.wait_for_status_problem("prefix-quota")
    drill.wait_for_output("quorate quota list", pattern="app/")

    drill.follow_finding("prefix-quota", "quota set")
    drill.wait_until_healthy()


@scenario("QuorateOutOfSpace", findings=("quota-full",))
def history_has_used_up_the_quota(drill: Drill) -> None:
    cluster = drill.create_cluster({"quota-backend-bytes": QUOTA_BYTES}, size=1).start_all()
    node = cluster.nodes[0]
    drill.wait(
        "a write is rejected", lambda: not node.put("app/state", MEGABYTE).is_ok, poll_seconds=0
    )

    drill.follow_finding("quota-full", "compact")
    drill.wait_until_healthy(voters=1)


@scenario("QuorateOutOfSpace", "jq", findings=("quota-full",))
def the_quota_is_used_up(drill: Drill) -> None:
    cluster = drill.create_cluster({"quota-backend-bytes": QUOTA_BYTES}).start_all()
    leader, numbers = cluster.leader(), count()
    drill.wait(
        "a write is rejected",
        lambda: not leader.put(f"junk/{next(numbers)}", MEGABYTE).is_ok,
        poll_seconds=0,
    )

    drill.wait_for_output("quorate alarm list", "NOSPACE")
    drill.wait_for_status_problem("quota-full")
    drill.check("junk/0" in drill.follow_finding("quota-full", " get "), "the keys are not listed")

    drill.run_from_runbook("quorate del PREFIX --prefix", {"PREFIX": "junk/"})
    compact_to_current_revision(drill)
    drill.wait_until_healthy()


def _start_node_with_data(drill: Drill, megabytes: int) -> tuple[Node, Disk]:
    # The cluster has one member, because a leader with a full disk may transfer its leadership.
    cluster = drill.create_cluster(size=1)
    node = cluster.nodes[0]
    disk = cluster.attach_loop_disk(node)
    cluster.start_all()
    for number in range(megabytes):
        node.must_put(f"junk/{number}", MEGABYTE)
    drill.wait("the node has its reserve", (node.data / "store.reserve").exists)
    return node, disk


def _check_full_disk_is_reported(drill: Drill, node: Node) -> None:
    drill.wait(
        "the alarm is raised",
        lambda: not node.put("key").is_ok and node.metric("quorate_alarms", "NOSPACE") > 0,
    )
    drill.check(
        drill.runbook.require_mention("database space exceeded")
        in drill.try_shell("quorate put key value").text,
        "the error is another one",
    )
    decimal_member_id = str(int(node.member_id(), 16))
    drill.wait_for_output("quorate alarm list", "NOSPACE", pattern=decimal_member_id)
    drill.wait_for_status_problem("disk-full", node)
    drill.wait_for_output("df -h DIR", placeholders={"DIR": node.data}, pattern=r" (9\d|100)% ")


@scenario("QuorateOutOfSpace", "jq", needs_root=True)
def the_disk_of_the_leader_is_full(drill: Drill) -> None:
    # Deleting this much data frees more than the 192 MiB at which the alarm ends.
    node, disk = _start_node_with_data(drill, megabytes=220)
    # Leaves only the blocks that ext4 keeps for root.
    disk.fill_as_user()
    _check_full_disk_is_reported(drill, node)

    drill.run_from_runbook(SAVE_BACKUP_COMMAND, {"/elsewhere": drill.folder})
    drill.run_from_runbook("quorate del PREFIX --prefix", {"PREFIX": "junk/"})
    compact_to_current_revision(drill)
    drill.run_from_runbook("quorate defrag --cluster")

    drill.wait("writes resume", lambda: node.put("key").is_ok)
    drill.wait_for_status_problem("disk-fills-up", node)
    disk.free()
    drill.wait_until_healthy(voters=1)


@scenario("QuorateOutOfSpace", needs_root=True, findings=("disk-full",))
def deleted_keys_fill_the_disk(drill: Drill) -> None:
    node, disk = _start_node_with_data(drill, megabytes=220)
    drill.run_shell("quorate del junk/ --prefix")
    disk.fill_as_user()
    _check_full_disk_is_reported(drill, node)

    drill.follow_finding("disk-full")

    drill.wait("writes resume", lambda: node.put("key").is_ok)
    disk.free()
    drill.wait_until_healthy(voters=1)


@scenario("QuorateOutOfSpace", needs_root=True)
def root_has_filled_the_disk_and_the_reserve_does_not_help(drill: Drill) -> None:
    node, disk = _start_node_with_data(drill, megabytes=1)
    disk.fill()
    _check_full_disk_is_reported(drill, node)

    drill.run_from_runbook(SAVE_BACKUP_COMMAND, {"/elsewhere": drill.folder}, code=1)
    drill.check(disk.available_bytes < RESERVE_BYTES, "step 4 does not apply")
    disk.free_until(RESERVE_BYTES)
    drill.run_from_runbook(SAVE_BACKUP_COMMAND, {"/elsewhere": drill.folder})
    disk.free()
    drill.wait_until_healthy(voters=1)
