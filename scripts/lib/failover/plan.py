"""The drills of a run and the faults before them, which follow from its seed.

A drill is a test scenario, such as a promotion or a restore, on the `Pair` of a primary and its
standby.
"""

from random import Random

from .pair import Pair


def rounds(count: int, names: list[str], random: Random) -> list[str]:
    """Each drill has its turn before any is repeated."""
    planned: list[str] = []
    while len(planned) < count:
        planned += random.sample(names, len(names))
    return planned[:count]


def inject_random_fault(pair: Pair, random: Random) -> str | None:
    """May inject a fault that needs no operator. Returns its description, or None for no fault.

    A drill then also meets new leaders and an archive that is catching up.
    """
    choice = random.random()
    if choice < 0.4:
        site = random.choice([pair.primary, pair.standby])
        # Kills the leader, and restarts it at once.
        site.crash(site.leader())
        # Waits for the election.
        site.leader()
        return f"the leader of {site.name} was killed"
    if choice < 0.6:
        pair.minio.pause(random.uniform(2, 6))
        pair.minio.wait_until_resumed()
        return "MinIO was paused"
    return None
