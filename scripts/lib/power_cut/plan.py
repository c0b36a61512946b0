"""The simulated power cuts of a run, which follow from its seed."""

from dataclasses import dataclass
from random import Random

# A new cluster after so many cuts, so that young stores are tested, too.
CLUSTER_CUTS_MAX = 50
# The store commits once a second.
LOAD_SECONDS_MAX = 2.5
# Enough for sled to reuse segments, however slow the machine is.
BURST_REQUESTS = 1500
# Frequent purges make a follower need a snapshot. Each syncs the store, though, which would hide a
# missing sync.
SNAPSHOT_COUNTS = (50, 500_000, 500_000)


@dataclass(frozen=True)
class Cut:
    # The indexes of the nodes that lose power.
    victims: list[int]
    # The cut waits for so many changes of the first victim's files.
    file_changes: int
    # What the kernel does just before the cut: it may write a random part of the dirty pages, and
    # may commit the file system's journal.
    writes_some_pages: bool
    commits_journal: bool
    # --snapshot-count for the start that the cut interrupts, or else the one that ends its round.
    snapshot_count: int


@dataclass(frozen=True)
class Round:
    """One cut under load, and any further cuts that interrupt the restart of the same nodes."""

    # The load runs for so many requests, and then for so long.
    requests: int
    load_seconds: float
    # Whether the load also writes keys. Some rounds have none, because each sync of a value file
    # commits the file system's journal, which would hide a missing sync of the index.
    has_keys: bool
    under_load: Cut
    during_starts: list[Cut]


def clusters(cuts: int, nodes: int | None) -> list[tuple[int, int]]:
    """The number of nodes and of cuts for each cluster.

    Unless `nodes` is given, a third of the cuts are on three nodes.
    """
    shares = {nodes: cuts} if nodes else {1: cuts - cuts // 3, 3: cuts // 3}
    return [
        (size, min(CLUSTER_CUTS_MAX, share - done))
        for done in range(0, cuts, CLUSTER_CUTS_MAX)
        for size, share in shares.items()
        if done < share
    ]


def rounds(cuts: int, nodes: int, random: Random) -> list[Round]:
    planned = []
    while cuts > 0:
        # Half of the rounds cut all nodes. The others spare some, unless there is only one.
        count = random.choice([nodes, random.randint(1, max(1, nodes - 1))])
        victims = sorted(random.sample(range(nodes), count))
        starts = min(cuts - 1, random.choice([0, 0, 0, 1, 2]))
        planned.append(
            Round(
                requests=BURST_REQUESTS if random.random() < 0.1 else 1,
                load_seconds=random.uniform(0, LOAD_SECONDS_MAX),
                has_keys=random.random() < 0.6,
                under_load=_random_cut(victims, random),
                during_starts=[_random_cut(victims, random) for _ in range(starts)],
            )
        )
        cuts -= 1 + starts
    return planned


def _random_cut(victims: list[int], random: Random) -> Cut:
    return Cut(
        victims,
        file_changes=random.randint(1, random.choice([4, 16])),
        writes_some_pages=random.random() < 0.4,
        commits_journal=random.random() < 0.4,
        snapshot_count=random.choice(SNAPSHOT_COUNTS),
    )
