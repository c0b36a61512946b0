"""Backups, the archive, a standby and the audit log."""

import shutil
from pathlib import Path

from ..catalog import scene
from ..cluster import Site
from ..drill import Drill


@scene("QuorateBackupsFail")
def the_directory_is_gone(drill: Drill) -> None:
    backups = drill.folder / "backups"
    backups.mkdir()
    site = drill.site({"backup-dir": backups, "backup-interval": "2s"}).start_all()
    backups.rename(drill.folder / "unmounted")
    drill.wait(
        "a backup has failed",
        lambda: (
            site.leader().put("key").is_ok
            and site.leader().metric("quorate_backup_failures_total") > 0
        ),
    )

    drill.finds("backups-fail")
    drill.shows("quorate status", "cannot save scheduled backups", pattern=str(backups))

    drill.run("quorate snapshot save backup.db")
    backups.mkdir()
    drill.ends_well()
    drill.check(any(backups.glob("*.db")), "there is no new backup")


@scene("QuorateAuditLinesDropped")
def the_directory_of_the_log_is_gone(drill: Drill) -> None:
    folder = drill.folder / "audit"
    folder.mkdir()
    site = drill.site({"audit-log": folder / "audit.jsonl"}, size=1).start_all()
    node = site.nodes[0]
    shutil.rmtree(folder)
    drill.wait(
        "lines are dropped",
        lambda: node.put("key").is_ok and node.metric("quorate_audit_dropped_lines_total") > 0,
    )

    drill.check(
        "No such file" in drill.logged(node.process, "cannot write the audit log"),
        "the log lacks the reason",
    )
    drill.run("quorate history KEY", {"KEY": "key"})

    folder.mkdir()
    drill.wait(
        "lines are written again",
        lambda: node.put("key").is_ok and any(file.stat().st_size for file in folder.iterdir()),
    )
    drill.ends_well(voters=1)


class Archive:
    """A directory stands for the object store."""

    def __init__(self, drill: Drill) -> None:
        self._folder: Path = drill.folder / "archive"
        self._away = drill.folder / "archive-away"
        self._folder.mkdir()
        self.url = f"file://{self._folder}"
        self.site: Site = drill.site({"archive": self.url}).start_all()
        self.site.leader().must_put("key")
        drill.shows("quorate status", "has revision")

    def fail(self) -> None:
        # Nodes would create a directory that is only missing, and no permission stops root.
        self._folder.rename(self._away)
        self._folder.touch()

    def repair(self) -> None:
        self._folder.unlink()
        self._away.rename(self._folder)


@scene("QuorateArchiveBehind")
def the_store_fails(drill: Drill) -> None:
    archive = Archive(drill)
    archive.fail()
    archive.site.leader().must_put("key")

    drill.finds("archive")
    drill.shows("quorate status", "The archive fails")

    drill.run("quorate snapshot save backup.db")
    archive.repair()
    drill.shows("quorate status", "has revision")
    drill.ends_well()


@scene("QuorateArchiveBehind")
def the_leader_lacks_the_flag(drill: Drill) -> None:
    archive = Archive(drill)
    site, node = archive.site, archive.site.followers()[0]
    flags = site.flags
    site.flags = {"leader-priority": 2}
    site.restart(node)

    drill.shows("quorate status", "its leader lacks", pattern="--archive")

    site.flags = flags
    site.restart(node)
    drill.shows("quorate status", "has revision")
    drill.ends_well()


@scene("QuorateArchiveHasGap", "jq")
def a_client_compacts_during_an_outage(drill: Drill) -> None:
    archive = Archive(drill)
    leader = archive.site.leader()
    archive.fail()
    leader.must_put("key")
    # The leader keeps what it has tried to upload, so only later revisions can be missed.
    drill.wait("an upload has failed", lambda: leader.metric("quorate_archive_failures_total") > 0)
    for _ in range(10):
        leader.must_put("key")
    drill.do('quorate compact --physical "$(quorate get key -w json | jq .header.revision)"')
    archive.repair()
    drill.wait("there is a gap", lambda: leader.metric("quorate_archive_gaps_total") > 0)

    drill.logged(leader.process, "The archive lacks revisions")
    # Two rows: before the gap, and after it.
    drill.shows(
        "quorate archive list URL", fill={"URL": archive.url}, pattern=r"(?s)\| 1 .*\| 1 +\| \d{4}-"
    )

    drill.shows("quorate status", "has revision")
    drill.ends_well()


def _pair(drill: Drill) -> tuple[Site, Site]:
    primary = drill.site(size=1, prefix="east").start_all()
    standby = drill.site({"standby-of": primary.endpoints}, size=1, prefix="west")
    standby.start_node(standby.nodes[0])
    _follows(drill, primary, "first")
    return primary, standby


def _follows(drill: Drill, primary: Site, key: str) -> None:
    primary.wait_until_ready()
    primary.nodes[0].must_put(key)
    drill.wait(
        f"the standby has {key}",
        lambda: drill.attempt(f"quorate get {key} --consistency s").code == 0,
    )
    drill.shows("quorate status", "following", pattern=" 0 behind")
    drill.ends_well(voters=1, takes_writes=False)


def _lags(drill: Drill, standby: Site, reason: str) -> None:
    drill.wait("the lag grows", lambda: standby.nodes[0].metric("quorate_standby_lag_seconds") > 2)
    drill.finds("standby")
    drill.shows("quorate status", "cannot follow its source", reason)


@scene("QuorateStandbyBehind")
def the_primary_is_down_and_later_replaced(drill: Drill) -> None:
    primary, standby = _pair(drill)
    primary.stop(primary.nodes[0])
    _lags(drill, standby, "no endpoint reachable")
    primary.start_all()
    _follows(drill, primary, "second")

    primary.start_empty()
    _lags(drill, standby, "the source has another history")
    standby.start_empty()
    _follows(drill, primary, "third")


@scene("QuorateStandbyBehind")
def the_primary_has_lost_its_data(drill: Drill) -> None:
    primary, standby = _pair(drill)
    primary.start_empty()
    _lags(drill, standby, "the source has another history")

    primary.kill()
    drill.run("quorate standby promote --force", {"--force": "--force --yes"})
    drill.ends_well(voters=1)
    drill.do("quorate get first")
