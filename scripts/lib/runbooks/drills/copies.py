"""Backups, the archive, a standby and the audit log.

`@scenario` names the runbook that a function tests, and any programs that it needs. `drill` acts as
the operator, and checks that the runbook contains the commands and messages that the test uses.
"""

import shutil
from pathlib import Path

from ..catalog import scenario
from ..cluster import DrillCluster
from ..drill import Drill


@scenario("QuorateBackupsFail")
def the_directory_is_gone(drill: Drill) -> None:
    backups = drill.folder / "backups"
    backups.mkdir()
    cluster = drill.create_cluster({"backup-dir": backups, "backup-interval": "2s"}).start_all()
    backups.rename(drill.folder / "unmounted")
    drill.wait(
        "a backup has failed",
        lambda: (
            cluster.leader().put("key").is_ok
            and cluster.leader().metric("quorate_backup_failures_total") > 0
        ),
    )

    drill.wait_for_status_problem("backups-fail")
    drill.wait_for_output("quorate status", "cannot save scheduled backups", pattern=str(backups))

    drill.run_from_runbook("quorate snapshot save backup.db")
    backups.mkdir()
    drill.wait_until_healthy()
    drill.check(any(backups.glob("*.db")), "there is no new backup")


@scenario("QuorateAuditLinesDropped")
def the_directory_of_the_log_is_gone(drill: Drill) -> None:
    folder = drill.folder / "audit"
    folder.mkdir()
    cluster = drill.create_cluster({"audit-log": folder / "audit.jsonl"}, size=1).start_all()
    node = cluster.nodes[0]
    shutil.rmtree(folder)
    drill.wait(
        "lines are dropped",
        lambda: node.put("key").is_ok and node.metric("quorate_audit_dropped_lines_total") > 0,
    )

    drill.check(
        "No such file" in drill.wait_for_log(node.process, "cannot write the audit log"),
        "the log lacks the reason",
    )
    drill.run_from_runbook("quorate history KEY", {"KEY": "key"})

    folder.mkdir()
    drill.wait(
        "lines are written again",
        lambda: node.put("key").is_ok and any(file.stat().st_size for file in folder.iterdir()),
    )
    drill.wait_until_healthy(voters=1)


class ClusterWithArchive:
    """A running cluster with an archive, whose object store is simulated by a directory."""

    def __init__(self, drill: Drill) -> None:
        self._folder: Path = drill.folder / "archive"
        self._moved_folder = drill.folder / "archive-away"
        self._folder.mkdir()
        self.url = f"file://{self._folder}"
        self.cluster: DrillCluster = drill.create_cluster({"archive": self.url}).start_all()
        self.cluster.leader().must_put("key")
        drill.wait_for_output("quorate status", "has revision")

    def break_object_store(self) -> None:
        self._folder.rename(self._moved_folder)

    def repair_object_store(self) -> None:
        self._moved_folder.rename(self._folder)


@scenario("QuorateArchiveBehind")
def the_store_fails(drill: Drill) -> None:
    archive = ClusterWithArchive(drill)
    archive.break_object_store()
    archive.cluster.leader().must_put("key")

    drill.wait_for_status_problem("archive")
    drill.wait_for_output("quorate status", "The archive fails")

    drill.run_from_runbook("quorate snapshot save backup.db")
    archive.repair_object_store()
    drill.wait_for_output("quorate status", "has revision")
    drill.wait_until_healthy()


@scenario("QuorateArchiveBehind")
def the_leader_lacks_the_flag(drill: Drill) -> None:
    archive = ClusterWithArchive(drill)
    cluster, node = archive.cluster, archive.cluster.followers()[0]
    flags_with_archive = cluster.flags
    # The follower restarts without --archive, and its priority makes it the leader.
    cluster.flags = {"leader-priority": 2}
    cluster.restart(node)

    drill.wait_for_output("quorate status", "its leader lacks", pattern="--archive")

    cluster.flags = flags_with_archive
    cluster.restart(node)
    drill.wait_for_output("quorate status", "has revision")
    drill.wait_until_healthy()


@scenario("QuorateArchiveHasGap", "jq")
def a_client_compacts_during_an_outage(drill: Drill) -> None:
    archive = ClusterWithArchive(drill)
    leader = archive.cluster.leader()
    archive.break_object_store()
    leader.must_put("key")
    # The leader keeps the changes of a failed upload in memory, so only later revisions can be lost
    # to the compaction.
    drill.wait("an upload has failed", lambda: leader.metric("quorate_archive_failures_total") > 0)
    for _ in range(10):
        leader.must_put("key")

    # This is the fault and not advice, so the applications have to accept it.
    drill.accept_loss_of_history()
    # Only the member that receives a physical compaction gives up unarchived revisions.
    revision = "$(quorate get key -w json | jq .header.revision)"
    drill.run_shell(f'quorate --endpoints {leader.client_url} compact --physical "{revision}"')
    archive.repair_object_store()
    drill.wait("there is a gap", lambda: leader.metric("quorate_archive_gaps_total") > 0)

    drill.wait_for_log(leader.process, "The archive lacks revisions")
    # The pattern matches two rows of timeline 1: one before the gap, and one after it.
    drill.wait_for_output(
        "quorate archive list URL",
        placeholders={"URL": archive.url},
        pattern=r"(?s)\| 1 .*\| 1 +\| \d{4}-",
    )

    drill.wait_for_output("quorate status", "has revision")
    drill.wait_until_healthy()


def _start_primary_and_standby(
    drill: Drill, has_applications: bool = True
) -> tuple[DrillCluster, DrillCluster]:
    primary = drill.create_cluster(size=1, prefix="east", has_applications=has_applications)
    primary.start_all()
    standby = drill.create_cluster(
        {"standby-of": primary.endpoints}, size=1, prefix="west", has_applications=False
    )
    # Commands now go to the standby, because it is the cluster that was created last.
    standby.start_node(standby.nodes[0])
    _check_standby_follows(drill, primary, key="first")
    return primary, standby


def _check_standby_follows(drill: Drill, primary: DrillCluster, key: str) -> None:
    primary.wait_until_ready()
    primary.nodes[0].must_put(key)
    drill.wait(
        f"the standby has {key}",
        lambda: drill.try_shell(f"quorate get {key} --consistency s").code == 0,
    )
    drill.wait_for_output("quorate status", "following", pattern=" 0 behind")
    drill.wait_until_healthy(voters=1, takes_writes=False)


def _check_standby_lags(drill: Drill, standby: DrillCluster, reason: str) -> None:
    drill.wait("the lag grows", lambda: standby.nodes[0].metric("quorate_standby_lag_seconds") > 2)
    drill.wait_for_status_problem("standby")
    drill.wait_for_output("quorate status", "cannot follow its source", reason)


@scenario("QuorateStandbyBehind")
def the_primary_is_down_and_later_replaced(drill: Drill) -> None:
    # The primary is emptied on purpose, which no application survives.
    primary, standby = _start_primary_and_standby(drill, has_applications=False)
    primary.stop(primary.nodes[0])
    _check_standby_lags(drill, standby, "no endpoint reachable")
    primary.start_all()
    _check_standby_follows(drill, primary, key="second")

    primary.wipe_and_restart()
    _check_standby_lags(drill, standby, "the source has another history")
    standby.wipe_and_restart()
    _check_standby_follows(drill, primary, key="third")


@scenario("QuorateStandbyBehind")
def the_primary_has_lost_its_data(drill: Drill) -> None:
    primary, standby = _start_primary_and_standby(drill)
    drill.move_applications(standby)
    primary.wipe_and_restart()
    _check_standby_lags(drill, standby, "the source has another history")

    primary.kill()
    drill.run_from_runbook("quorate standby promote --force", {"--force": "--force --yes"})
    drill.wait_until_healthy(voters=1)
    drill.run_shell("quorate get first")


@scenario("QuorateStandbyBehind", findings=("standby",))
def a_migration_is_unfinished(drill: Drill) -> None:
    source = drill.create_cluster(size=1, prefix="old").start_all()
    target = drill.create_cluster(size=1, prefix="new", has_applications=False).start_all()
    copy = drill.processes.start(
        "migrate", "quorate", "migrate", "--from", source.endpoints, "--endpoints", target.endpoints
    )
    copy.may_exit = True
    advice = drill.wait_for_advice("standby")
    drill.applications.work()

    drill.follow(advice, {"ETCD": source.endpoints, "THIS": target.endpoints})

    source.kill()
    drill.move_applications(target)
    drill.wait_until_healthy(voters=1)
