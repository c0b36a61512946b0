"""The drills of a run and the faults before them, which follow from its seed.

A drill is a test scenario, such as a promotion or a restore, on a primary and its standby.
"""

from random import Random

from .pair import ClusterPair


def choose_drills(count: int, names: list[str], random: Random) -> list[str]:
    """Returns `count` drills in random order. Each of `names` runs before any is repeated."""
    planned: list[str] = []
    while len(planned) < count:
        planned += random.sample(names, len(names))
    return planned[:count]


def inject_random_fault(pair: ClusterPair, random: Random) -> str | None:
    """May inject a fault that needs no operator. Returns its description, or None for no fault.

    Drills are thus also run with new leaders, and with an archive that is catching up.
    """
    # A leader is killed in 40% of the rounds, and MinIO is paused in 20%.
    choice = random.random()
    if choice < 0.4:
        site = random.choice([pair.primary, pair.standby])
        # Kills the leader, and restarts it at once.
        site.crash(site.leader())
        # Waits for the election.
        site.leader()
        return f"the leader of {site.name} was killed"
    if choice < 0.6:
        pause_seconds = random.uniform(2, 6)
        pair.minio.pause(pause_seconds)
        pair.minio.wait_until_resumed()
        return "MinIO was paused"
    return None
