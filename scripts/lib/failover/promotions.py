"""The drills, or test scenarios, for the procedures in docs/operating/standby.md.

Each returns what it has done, and leaves a primary and a standby running.

The `ClusterPair` holds both clusters. Its `ledger` records the acknowledged writes that they must
contain. A write that is discarded from it with a reason must not exist any more.
"""

import time
from random import Random

from launcher.processes import Failure, Process

from .ledger import find_late_writes
from .pair import ClusterPair, drill, require_no_differences
from .site import TIMEOUT_SECONDS

PROMOTION_ATTEMPTS = 5
ANY_KEY_BASE64 = "AA=="
# During a promotion the primary is fenced: it refuses clients, so that the standby can catch up.
# That lasts only milliseconds if the standby follows the cluster directly.
FENCE_POLL_SECONDS = 0.001
# Nodes look at the archive and at the other cluster every second, so a stale fence would take
# effect in this time.
STALE_FENCE_WAIT_SECONDS = 5


@drill
def switchover(pair: ClusterPair, random: Random) -> str:
    """Promotes the standby as planned, and sometimes switches back, with a fault or without."""
    choices = ["no fault", "primary's leader killed", "standby's leader killed", "MinIO paused"]
    faults = [random.choice(choices) for _ in range(2)]
    switchovers = random.choice([1, 2])
    faults = faults[:switchovers]

    for fault in faults:
        _switch_roles(pair, fault, random)
    return ", and back with ".join(faults)


def _switch_roles(pair: ClusterPair, fault: str, random: Random) -> None:
    old_primary, new_primary = pair.primary, pair.standby
    pair.wait_for_standby(pair.ledger.writes())

    victim_site = {
        "primary's leader killed": old_primary,
        "standby's leader killed": new_primary,
    }.get(fault)
    leader = victim_site.leader() if victim_site else None
    if fault == "MinIO paused":
        pair.minio.pause(random.uniform(2, 6))

    began = time.monotonic()
    command = new_primary.start_promotion()
    if victim_site and leader:
        # Through the archive, a promotion takes a second or two.
        pair.processes.sleep(random.uniform(0, 1.5 if pair.standby_follows_archive else 0.15))
        # Kills the leader, and restarts it at once.
        victim_site.crash(leader)
    attempts = 1 if fault == "no fault" else PROMOTION_ATTEMPTS
    promoted_at = _finish_promotion(pair, command, attempts)
    pair.swap_roles()

    pair.wait_for_writes()
    late_writes = find_late_writes(
        pair.ledger.writes(old_primary.name, began),
        pair.ledger.writes(new_primary.name, began),
        promoted_at,
    )
    require_no_differences(
        f"{old_primary.name} has accepted writes as the old primary", late_writes
    )
    pair.require_contents(
        f"the new primary {new_primary.name}", pair.ledger.writes(), new_primary.contents()
    )

    # A primary that already has --standby-of becomes the standby automatically. Otherwise it needs
    # a restart with that flag.
    if "standby-of" not in old_primary.flags:
        old_primary.stop_all()
        pair.start_standby()


def _finish_promotion(pair: ClusterPair, command: Process, attempts: int) -> float:
    """Waits for a promotion command, and repeats it after a failure, as the manual says.

    Returns the time at which the promotion was found to have succeeded.
    """
    result = pair.commands.wait_for_result(command)
    for _ in range(attempts - 1):
        if result.is_ok:
            break
        # Waits until the standby has a leader again.
        pair.standby.leader()
        result = pair.commands.wait_for_result(pair.standby.start_promotion())
        # The cluster may have completed the interrupted promotion without the command.
        if "already accepts writes" in result.text:
            return time.monotonic()

    if not result.is_ok or "Promoted:" not in result.text:
        raise Failure(f"{pair.standby.name} was not promoted as planned: {result.text}")
    return time.monotonic()


@drill
def force(pair: ClusterPair, random: Random) -> str:
    """Kills the primary and promotes the standby by force.

    The old primary then returns, and must refuse writes once it learns that it was replaced.
    """
    old_primary = pair.primary
    is_lagging = random.random() < 0.5
    if is_lagging:
        pair.minio.pause(random.uniform(2, 4))
        pair.wait_for_writes(count=20)

    archived_revision = old_primary.wait_for_status(
        "archive", "reports an archived revision", lambda archive: archive.get("revision")
    )["revision"]
    old_primary.kill()
    # Returns the time once the ledger has recorded the outcome of all writes to that cluster.
    killed_at = pair.load.wait_for_pending_response(old_primary)
    pair.take_over_by_force(archived_revision)

    # A replaced primary reports `diverged`, because it may have writes that the new one lacks.
    old_primary.start_all_without_waiting()
    old_primary.wait_for_status(
        "standby", "learns that it was replaced", lambda standby: standby["state"] == "diverged"
    )
    diverged_at = time.monotonic()
    pair.wait_for_writes()
    pair.processes.wait_until(
        f"{old_primary.name} refuses a write",
        lambda: pair.ledger.has_refused(old_primary.name, diverged_at),
    )

    old_primary.kill()
    pair.load.wait_for_pending_response(old_primary)
    old_primary_writes = pair.ledger.writes(old_primary.name, killed_at)
    require_no_differences(
        f"{old_primary.name} has accepted writes as a diverged cluster",
        find_late_writes(old_primary_writes, new_primary_writes=[], promoted_at=diverged_at),
    )
    pair.ledger.discard(old_primary_writes, "only the replaced primary had it")

    pair.rebuild_standby()
    prefix = "MinIO paused before, " if is_lagging else ""
    return f"{prefix}the old primary accepted {len(old_primary_writes)} more writes"


@drill
def rescue(pair: ClusterPair, _random: Random) -> str:
    """Kills the standby during a promotion, when the primary is fenced and refuses clients.

    A forced promotion of the primary must then make it accept writes permanently.
    """
    primary, standby = pair.primary, pair.standby
    leader = primary.leader()
    began = time.monotonic()
    command = standby.start_promotion()

    pair.processes.wait_until(
        f"{primary.name} is fenced",
        lambda: leader.call("kv/range", {"key": ANY_KEY_BASE64}).is_refusal,
        FENCE_POLL_SECONDS,
        TIMEOUT_SECONDS,
    )
    standby.kill()
    command.kill()
    pair.load.wait_for_pending_response(standby)

    # If the kill came too late, the standby was the primary for a moment, and the old one may have
    # copied some of its writes.
    standby_writes = pair.ledger.writes(standby.name, began)
    # Without a reason, the writes may or may not exist afterwards.
    pair.ledger.discard(standby_writes, reason=None)

    pair.force_promotion(primary)
    forced_at = time.monotonic()
    pair.processes.sleep(STALE_FENCE_WAIT_SECONDS)
    pair.rebuild_standby()

    # If the primary refuses writes, the check would end in a timeout, so it is skipped in favor of
    # the clearer error below. A refusal during the check leads to that error too.
    if not pair.ledger.has_refused(primary.name, forced_at):
        pair.check_replication()
    if pair.ledger.has_refused(primary.name, forced_at):
        raise Failure(
            f"{primary.name} refuses writes after `standby promote --force` has succeeded"
        )
    return f"the standby had accepted {len(standby_writes)} writes"
