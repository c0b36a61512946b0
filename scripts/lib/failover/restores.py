"""The drills, or test scenarios, for the procedures in docs/operating/archive.md.

Each returns what it has done, and leaves a primary and a standby running.

The `Pair` holds both clusters. Its `ledger` records the acknowledged writes that they must contain.
A write that is discarded from it with a reason must not exist any more.
"""

import shutil
import time
from pathlib import Path
from random import Random

from launcher.processes import Failure

from .ledger import Write, last_revision
from .pair import Pair, drill, require_ok
from .site import BUMP_REVISION_FLAGS

# An empty cluster can pass this revision in seconds. A forced promotion or a restore jumps far
# beyond it.
REACHABLE_REVISION = 2000
# How long to wait for something that must not happen. Nodes try again every second.
OBSERVE_SECONDS = 5
# After this time, a restore must no longer return by default the data of a cluster on which an
# operator practices a restore.
NOTICE_SECONDS = 25
# After this time, the leader must have made up for an object that was deleted from the archive.
HEAL_SECONDS = 40
# These writes fill more than two of the archive's log objects, so that the one that is deleted is
# newer than the newest full backup.
WRITES_BEFORE_DELETION = 40


@drill
def empty_disks(pair: Pair, _random: Random) -> str:
    """Restarts the primary without its data, and lets it pass its old revision.

    The standby and the archive must keep the original keys.
    """
    # With --standby-of, an empty cluster would become a standby, and accept no writes.
    needs_new_clusters = (
        "standby-of" in pair.primary.flags
        or last_revision(pair.ledger.writes()) > REACHABLE_REVISION
    )
    if needs_new_clusters:
        pair.create_clusters()

    emptied = pair.primary
    original_writes = pair.ledger.writes()
    archived = pair.wait_for_archive(original_writes)["revision"]
    pair.wait_for_standby(original_writes)

    emptied.wipe()
    wiped_at = pair.load.wait_for_responses(emptied)
    # Some room for writes that got no response.
    goal = last_revision(pair.ledger.writes()) + 50

    # It starts without --archive, because an empty cluster refuses clients if its archive has data.
    flags = emptied.flags
    emptied.flags = {}
    emptied.launch()
    while (revision := emptied.put("impostor")) <= goal:
        pair.processes.check()
    emptied.call("kv/compaction", {"revision": revision})
    emptied.kill()

    emptied.flags = flags
    emptied.launch()
    emptied.wait_for_status(
        "archive",
        "is refused by the archive, or uses it",
        lambda archive: archive.get("error") or archive.get("revision"),
    )
    pair.processes.sleep(OBSERVE_SECONDS)

    emptied.kill()
    pair.load.wait_for_responses(emptied)
    pair.ledger.discard(
        pair.ledger.writes(emptied.name, wiped_at), "only the cluster with empty disks had it"
    )
    pair.check_restore(original_writes)
    pair.check_standby(original_writes)

    pair.take_over_by_force(archived)
    pair.rebuild_standby()
    return f"{'on new clusters, ' if needs_new_clusters else ''}compacted at revision {revision}"


@drill
def clean_stop(pair: Pair, random: Random) -> str:
    """Stops the primary cleanly, and restores it from the archive, which must have all writes."""
    primary = pair.primary
    is_one_at_a_time = random.random() < 0.5
    bumps_revision = random.random() < 0.5

    primary.stop_all(is_one_at_a_time)
    pair.load.wait_for_responses(primary)
    writes = pair.ledger.writes()

    require_ok(
        "`snapshot restore`",
        primary.restore(pair.url, *(BUMP_REVISION_FLAGS if bumps_revision else [])),
    )
    primary.launch()
    pair.require_contents(
        f"{primary.name}, restored after a clean stop,", writes, primary.contents()
    )
    pair.wait_for_writes()
    pair.wait_for_archive(pair.ledger.writes())

    # Lets the standby's error from the time without a primary give way to the one that is tested.
    pair.processes.sleep(OBSERVE_SECONDS)
    pair.standby.wait_for_status(
        "standby",
        "says that it does not follow the restored cluster",
        lambda standby: standby.get("error"),
    )
    pair.rebuild_standby()

    order = "one at a time" if is_one_at_a_time else "at once"
    return f"stopped {order}, restored {'with' if bumps_revision else 'without'} a bump"


@drill
def practice(pair: Pair, random: Random) -> str:
    """Restores a third cluster, and starts it with the primary's flags, including --archive.

    A later restore must return the primary's keys, or ask which timeline to use. A timeline is
    the part of the archive that one cluster has written.
    """
    site = pair.practice
    bumps_revision = random.random() < 0.5
    require_ok(
        "`snapshot restore`",
        site.restore(pair.url, *(BUMP_REVISION_FLAGS if bumps_revision else [])),
    )
    site.flags = dict(pair.primary.flags)
    site.launch()
    timeline = site.wait_for_status(
        "archive", "has a timeline", lambda archive: archive.get("backup_unix_ms")
    )["timeline"]

    began = time.monotonic()
    # These writes follow the restore, so only the primary has them.
    pair.wait_for_writes()
    writes = pair.ledger.writes()
    if pair.wait_for_archive(writes)["timeline"] == timeline:
        raise Failure(f"the cluster for practice writes to production's timeline {timeline}")
    pair.retry_check(NOTICE_SECONDS, began, lambda: _check_beside_practice(pair, writes))

    site.wipe()
    shutil.rmtree(pair.timeline_folder(timeline))
    pair.check_restore(writes)
    return f"timeline {timeline}, restored {'with' if bumps_revision else 'without'} a bump"


def _check_beside_practice(pair: Pair, writes: list[Write]) -> None:
    """Checks a restore while the practice cluster has the latest change.

    Otherwise, production could be chosen merely for being busier.
    """
    with pair.load.paused(pair.primary):
        pair.wait_for_archive(pair.ledger.writes())
        revision = pair.practice.put("practice")
        pair.practice.wait_for_status(
            "archive",
            "archives its write",
            lambda archive: (archive.get("revision") or 0) >= revision,
        )
        pair.check_restore(writes, may_ask_for_timeline=True)


@drill
def lost_object(pair: Pair, random: Random) -> str:
    """Deletes a recent object from the archive. Later writes must become restorable again."""
    pair.wait_for_writes(WRITES_BEFORE_DELETION)
    archive = pair.wait_for_archive(pair.ledger.writes())
    folder = pair.timeline_folder(archive["timeline"])
    pattern, place = random.choice(
        [("log/*", 1), ("log/*", 2), ("backup/*.db", 1), ("backup/*.info", 1)]
    )
    lost = _delete_newest(folder, pattern, place)
    began = time.monotonic()

    # Without later writes, an archive that ends before the hole would pass.
    pair.wait_for_writes()
    writes = pair.ledger.writes()

    def check() -> None:
        pair.check_restore(writes)
        require_ok("`archive verify`", pair.verify_archive())

    try:
        pair.retry_check(HEAL_SECONDS, began, check)
    except Failure as failure:
        raise Failure(f"{lost} was deleted, and {failure}") from None
    return f"{lost} deleted, restored after {time.monotonic() - began:.0f} s"


def _delete_newest(folder: Path, pattern: str, place: int) -> Path:
    """Deletes the newest object, or the one at another place from the end. Names sort by age."""
    path = sorted(folder.glob(pattern))[-place:][0]
    shutil.rmtree(path)
    return path.relative_to(folder.parent)
