"""The simulated power cuts of a run, which follow from its seed."""

from dataclasses import dataclass
from random import Random

# A new cluster is created after this many cuts, so that small, new stores are tested too.
CLUSTER_CUTS_MAX = 50
# Spans more than two commits of the store, which commits once a second.
LOAD_SECONDS_MAX = 2.5
# Enough requests for sled to reuse segments, however slow the machine is.
BURST_REQUESTS = 1500
# The choices for --snapshot-count. A low value purges the log often, so that a follower needs a
# snapshot. But each purge syncs the store and could hide a missing sync, so the high value is more
# likely.
SNAPSHOT_COUNTS = (50, 500_000, 500_000)


@dataclass(frozen=True)
class Cut:
    # The indexes of the nodes that lose power.
    victims: list[int]
    # The cut waits for this many changes of the first victim's files.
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

    # The load runs until `requests` are acknowledged, and then for another `load_seconds`.
    requests: int
    load_seconds: float
    # Whether the load also writes keys. Some rounds have none, because each sync of a value file
    # commits the file system's journal, which would hide a missing sync of the index.
    writes_keys: bool
    cut_under_load: Cut
    cuts_during_starts: list[Cut]


def cluster_sizes_and_cuts(cuts: int, node_count: int | None) -> list[tuple[int, int]]:
    """The number of nodes and of cuts for each cluster.

    Unless `node_count` is given, a third of the cuts are on three nodes, and the rest on a single
    node.
    """
    cuts_by_size = {node_count: cuts} if node_count else {1: cuts - cuts // 3, 3: cuts // 3}
    return [
        (size, min(CLUSTER_CUTS_MAX, cuts_of_size - cuts_done))
        for cuts_done in range(0, cuts, CLUSTER_CUTS_MAX)
        for size, cuts_of_size in cuts_by_size.items()
        if cuts_done < cuts_of_size
    ]


def random_rounds(cuts: int, node_count: int, random: Random) -> list[Round]:
    planned = []
    while cuts > 0:
        # Half of the rounds cut all nodes. The others spare some, unless there is only one.
        victim_count = random.choice([node_count, random.randint(1, max(1, node_count - 1))])
        victims = sorted(random.sample(range(node_count), victim_count))
        interrupted_starts = min(cuts - 1, random.choice([0, 0, 0, 1, 2]))
        planned.append(
            Round(
                requests=BURST_REQUESTS if random.random() < 0.1 else 1,
                load_seconds=random.uniform(0, LOAD_SECONDS_MAX),
                writes_keys=random.random() < 0.6,
                cut_under_load=_random_cut(victims, random),
                cuts_during_starts=[
                    _random_cut(victims, random) for _ in range(interrupted_starts)
                ],
            )
        )
        cuts -= 1 + interrupted_starts
    return planned


def _random_cut(victims: list[int], random: Random) -> Cut:
    return Cut(
        victims,
        file_changes=random.randint(1, random.choice([4, 16])),
        writes_some_pages=random.random() < 0.4,
        commits_journal=random.random() < 0.4,
        snapshot_count=random.choice(SNAPSHOT_COUNTS),
    )
