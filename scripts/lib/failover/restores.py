"""The drills of docs/operating/archive.md. Each returns what it has done, and leaves a primary and a standby running."""

import shutil
import time
from pathlib import Path
from random import Random

from launcher.processes import Failure

from .ledger import Write, last_revision
from .pair import Pair, drill, require_ok
from .site import BUMP

# An empty cluster can pass this revision in seconds. A forced promotion or a restore jumps far
# beyond it.
REACHABLE_REVISION = 2000
# No event shows that nothing happens. Nodes try again every second.
OBSERVE_SECONDS = 5
NOTICE_SECONDS = 25
HEAL_SECONDS = 40
# More than two segments, so that the deleted one is after the newest full backup.
WRITES_BEFORE_DELETION = 40


@drill
def empty_disks(pair: Pair, _random: Random) -> str:
    # With --standby-of, an empty cluster would become a standby, and accept no writes.
    is_new = (
        "standby-of" in pair.primary.flags
        or last_revision(pair.ledger.writes()) > REACHABLE_REVISION
    )
    if is_new:
        pair.begin()
    impostor, real = pair.primary, pair.ledger.writes()
    archived = pair.wait_for_archive(real)["revision"]
    pair.wait_for_standby(real)
    impostor.wipe()
    wiped_at = pair.load.drain(impostor)
    # Some room for writes that got no response.
    goal = last_revision(pair.ledger.writes()) + 50
    # An empty cluster with the archive would serve nobody.
    flags, impostor.flags = impostor.flags, {}
    impostor.launch()
    while (revision := impostor.put("impostor")) <= goal:
        pair.processes.check()
    impostor.call("kv/compaction", {"revision": revision})
    impostor.kill()
    impostor.flags = flags
    impostor.launch()
    impostor.wait_for_status(
        "archive",
        "is refused by the archive, or uses it",
        lambda archive: archive.get("error") or archive.get("revision"),
    )
    pair.processes.sleep(OBSERVE_SECONDS)
    impostor.kill()
    pair.load.drain(impostor)
    pair.ledger.write_off(
        pair.ledger.writes(impostor.name, wiped_at), "only the cluster with empty disks had it"
    )
    pair.check_restore(real)
    pair.check_standby(real)
    pair.take_over_by_force(archived)
    pair.rebuild_standby()
    return f"{'on new clusters, ' if is_new else ''}compacted at revision {revision}"


@drill
def clean_stop(pair: Pair, random: Random) -> str:
    primary = pair.primary
    is_one_at_a_time, is_bumped = random.random() < 0.5, random.random() < 0.5
    primary.stop_all(is_one_at_a_time)
    pair.load.drain(primary)
    writes = pair.ledger.writes()
    require_ok("`snapshot restore`", primary.restore(pair.url, *(BUMP if is_bumped else [])))
    primary.launch()
    pair.require(f"{primary.name}, restored after a clean stop,", writes, primary.contents())
    pair.wait_for_writes()
    pair.wait_for_archive(pair.ledger.writes())
    # The error from the time without a primary does not count.
    pair.processes.sleep(OBSERVE_SECONDS)
    pair.standby.wait_for_status(
        "standby",
        "says that it does not follow the restored cluster",
        lambda standby: standby.get("error"),
    )
    pair.rebuild_standby()
    return f"stopped {'one at a time' if is_one_at_a_time else 'at once'}, restored {'with' if is_bumped else 'without'} a bump"


@drill
def practice(pair: Pair, random: Random) -> str:
    site, is_bumped = pair.practice, random.random() < 0.5
    require_ok("`snapshot restore`", site.restore(pair.url, *(BUMP if is_bumped else [])))
    site.flags = dict(pair.primary.flags)
    site.launch()
    timeline = site.wait_for_status(
        "archive", "has a timeline", lambda archive: archive.get("backup_unix_ms")
    )["timeline"]
    began = time.monotonic()
    # Only production has these.
    pair.wait_for_writes()
    writes = pair.ledger.writes()
    if pair.wait_for_archive(writes)["timeline"] == timeline:
        raise Failure(f"the cluster for practice writes to production's timeline {timeline}")
    pair.within(NOTICE_SECONDS, began, lambda: _check_beside_practice(pair, writes))
    site.wipe()
    shutil.rmtree(pair.folder_of(timeline))
    pair.check_restore(writes)
    return f"timeline {timeline}, restored {'with' if is_bumped else 'without'} a bump"


def _check_beside_practice(pair: Pair, writes: list[Write]) -> None:
    """Gives the practice the latest change, so that production is not chosen merely for being busier."""
    with pair.load.holding(pair.primary):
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
    pair.wait_for_writes(WRITES_BEFORE_DELETION)
    folder = pair.folder_of(pair.wait_for_archive(pair.ledger.writes())["timeline"])
    lost = _delete_newest(
        folder,
        *random.choice([("log/*", 1), ("log/*", 2), ("backup/*.db", 1), ("backup/*.info", 1)]),
    )
    began = time.monotonic()
    # Without later writes, an archive that ends before the hole would pass.
    pair.wait_for_writes()
    writes = pair.ledger.writes()

    def check() -> None:
        pair.check_restore(writes)
        require_ok("`archive verify`", pair.verify())

    try:
        pair.within(HEAL_SECONDS, began, check)
    except Failure as failure:
        raise Failure(f"{lost} was deleted, and {failure}") from None
    return f"{lost} deleted, restored after {time.monotonic() - began:.0f} s"


def _delete_newest(folder: Path, pattern: str, place: int) -> Path:
    """Deletes the newest object, or the one at another place from the end. Names sort by age."""
    path = sorted(folder.glob(pattern))[-place:][0]
    shutil.rmtree(path)
    return path.relative_to(folder.parent)
