"""The drills, or test scenarios, for the procedures in docs/operating/archive.md.

Each returns what it has done, and leaves a primary and a standby running.

The `ClusterPair` holds both clusters. Its `ledger` records the acknowledged writes that they must
contain. A write that is discarded from it with a reason must not exist any more.
"""

import shutil
import time
from pathlib import Path
from random import Random

from launcher.processes import Failure

from .ledger import Write, last_revision
from .pair import ClusterPair, drill, require_ok

# An empty cluster can pass this revision in seconds. A forced promotion or a restore jumps far
# beyond it.
REACHABLE_REVISION_MAX = 2000
# How long to wait for something that must not happen. Nodes try again every second.
OBSERVE_SECONDS = 5
# An operator who practices a restore may start the restored cluster with the primary's --archive.
# After this time, a restore must no longer choose the data of that cluster by default.
PRACTICE_DETECTION_SECONDS = 25
# After this time, the leader must have repaired an archive from which an object was deleted.
ARCHIVE_REPAIR_SECONDS = 40
# These writes fill more than two of the archive's log objects, so that the one that is deleted is
# newer than the newest full backup.
WRITES_BEFORE_DELETION = 40


@drill
def empty_disks(pair: ClusterPair, _random: Random) -> str:
    """Restarts the primary without its data, and lets it pass its old revision.

    The standby and the archive must keep the original keys.
    """
    # With --standby-of, an empty cluster would become a standby, and accept no writes.
    needs_new_clusters = (
        "standby-of" in pair.primary.flags
        or last_revision(pair.ledger.writes()) > REACHABLE_REVISION_MAX
    )
    if needs_new_clusters:
        pair.create_clusters()

    wiped_primary = pair.primary
    original_writes = pair.ledger.writes()
    archived_revision = pair.wait_for_archive(original_writes)["revision"]
    pair.wait_for_standby(original_writes)

    wiped_primary.wipe()
    # Returns the time at which the ledger has all responses of the stopped cluster.
    wiped_at = pair.load.wait_for_pending_response(wiped_primary)
    # The margin covers writes that were executed, but got no response.
    revision_to_pass = last_revision(pair.ledger.writes()) + 50

    # It starts without --archive, because an empty cluster refuses clients if its archive has data.
    original_flags = wiped_primary.flags
    wiped_primary.flags = {}
    wiped_primary.start_all_without_waiting()
    while (revision := wiped_primary.put("impostor")) <= revision_to_pass:
        pair.processes.check()
    wiped_primary.call("kv/compaction", {"revision": revision})
    wiped_primary.kill()

    # With its original flags, it must not overwrite the standby or the archive.
    wiped_primary.flags = original_flags
    wiped_primary.start_all_without_waiting()
    wiped_primary.wait_for_status(
        "archive",
        "is refused by the archive, or uses it",
        lambda archive: archive.get("error") or archive.get("revision"),
    )
    pair.processes.sleep(OBSERVE_SECONDS)

    wiped_primary.kill()
    pair.load.wait_for_pending_response(wiped_primary)
    pair.ledger.discard(
        pair.ledger.writes(wiped_primary.name, wiped_at), "only the cluster with empty disks had it"
    )
    pair.check_restore(original_writes)
    pair.check_standby(original_writes)

    pair.take_over_by_force(archived_revision)
    pair.rebuild_standby()
    return f"{'on new clusters, ' if needs_new_clusters else ''}compacted at revision {revision}"


@drill
def clean_stop(pair: ClusterPair, random: Random) -> str:
    """Stops the primary cleanly, and restores it from the archive, which must have all writes."""
    primary = pair.primary
    is_one_at_a_time = random.random() < 0.5
    skips = random.random() < 0.5

    primary.stop_all(is_one_at_a_time)
    pair.load.wait_for_pending_response(primary)
    writes = pair.ledger.writes()

    require_ok(
        "`snapshot restore`",
        primary.restore(pair.archive_url, f"--skip-revisions={str(skips).lower()}"),
    )
    primary.start_all_without_waiting()
    pair.require_contents(
        f"{primary.name}, restored after a clean stop,", writes, primary.contents()
    )
    pair.wait_for_writes()
    pair.wait_for_archive(pair.ledger.writes())

    # The standby still reports an error from the time when the primary was down. Wait until that
    # has been replaced by the error about the restored cluster.
    pair.processes.sleep(OBSERVE_SECONDS)
    pair.standby.wait_for_status(
        "standby",
        "says that it does not follow the restored cluster",
        lambda standby: standby.get("error"),
    )
    pair.rebuild_standby()

    order = "one at a time" if is_one_at_a_time else "at once"
    return f"stopped {order}, restored {'with' if skips else 'without'} a skip"


@drill
def practice(pair: ClusterPair, random: Random) -> str:
    """Restores a third cluster, and starts it with the primary's flags, including --archive.

    A later restore must return the primary's keys, or ask which timeline to use. A timeline is
    the part of the archive that one cluster has written.
    """
    site = pair.practice_site
    skips = random.random() < 0.5
    require_ok(
        "`snapshot restore`",
        site.restore(pair.archive_url, f"--skip-revisions={str(skips).lower()}"),
    )
    site.flags = dict(pair.primary.flags)
    site.start_all_without_waiting()
    timeline = site.wait_for_status(
        "archive", "has a timeline", lambda archive: archive.get("backup_unix_ms")
    )["timeline"]

    began = time.monotonic()
    # These writes follow the restore, so only the primary has them.
    pair.wait_for_writes()
    writes = pair.ledger.writes()
    if pair.wait_for_archive(writes)["timeline"] == timeline:
        raise Failure(f"the cluster for practice writes to production's timeline {timeline}")
    pair.retry_check(
        PRACTICE_DETECTION_SECONDS,
        began,
        lambda: _check_restore_while_practice_is_newest(pair, writes),
    )

    site.wipe()
    shutil.rmtree(pair.timeline_folder(timeline))
    pair.check_restore(writes)
    return f"timeline {timeline}, restored {'with' if skips else 'without'} a skip"


def _check_restore_while_practice_is_newest(pair: ClusterPair, writes: list[Write]) -> None:
    """Checks a restore while the practice cluster has the latest change.

    Otherwise, production could be chosen merely for being busier.
    """
    with pair.load.paused(pair.primary):
        pair.wait_for_archive(pair.ledger.writes())
        revision = pair.practice_site.put("practice")
        pair.practice_site.wait_for_status(
            "archive",
            "archives its write",
            lambda archive: (archive.get("revision") or 0) >= revision,
        )
        pair.check_restore(writes, may_ask_for_timeline=True)


@drill
def lost_object(pair: ClusterPair, random: Random) -> str:
    """Deletes a recent object from the archive. Later writes must become restorable again."""
    pair.wait_for_writes(WRITES_BEFORE_DELETION)
    archive = pair.wait_for_archive(pair.ledger.writes())
    folder = pair.timeline_folder(archive["timeline"])
    pattern, position_from_end = random.choice(
        [("log/*", 1), ("log/*", 2), ("backup/*.db", 1), ("backup/*.info", 1)]
    )
    deleted_object = _delete_newest(folder, pattern, position_from_end)
    began = time.monotonic()

    # Without later writes, an archive that ends before the hole would pass.
    pair.wait_for_writes()
    writes = pair.ledger.writes()

    def check() -> None:
        pair.check_restore(writes)
        require_ok("`archive verify`", pair.verify_archive())

    try:
        pair.retry_check(ARCHIVE_REPAIR_SECONDS, began, check)
    except Failure as failure:
        raise Failure(f"{deleted_object} was deleted, and {failure}") from None
    return f"{deleted_object} deleted, restored after {time.monotonic() - began:.0f} s"


def _delete_newest(folder: Path, pattern: str, position_from_end: int) -> Path:
    """Deletes the newest matching object (position 1), or an earlier one. Names sort by age."""
    # If there are fewer objects than that, this is the oldest one.
    path = sorted(folder.glob(pattern))[-position_from_end:][0]
    # MinIO stores each object as a directory.
    shutil.rmtree(path)
    return path.relative_to(folder.parent)
