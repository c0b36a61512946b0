"""What the clusters have answered, and what a cluster must therefore contain.

The ledger records which writes were acknowledged or refused. A site is one of the clusters, and an
item is a key, a lease or a role.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from threading import Lock

# Maps the items in a cluster, such as "key east/7" or "lease 7", to their revisions. Leases and
# roles have the revision 0.
Contents = Mapping[str, int]


def is_key(item: str) -> bool:
    return item.startswith("key ")


@dataclass(frozen=True)
class Write:
    """An acknowledged request. Each creates an item of its own, which never changes."""

    item: str
    site: str
    revision: int
    began: float
    ended: float

    @property
    def is_key(self) -> bool:
        return is_key(self.item)

    def __str__(self) -> str:
        return f"{self.item}, which {self.site} acknowledged at revision {self.revision},"


class Ledger:
    """A request without a response is not recorded, because it may or may not have taken effect."""

    def __init__(self) -> None:
        self._lock = Lock()
        self._writes: list[Write] = []
        # The items that must never appear, each with the reason.
        self._forbidden: dict[str, str] = {}
        # By site, the time at which its latest refused request began.
        self._last_refusal_began: dict[str, float] = {}
        self.acknowledged_count = 0

    def record_acknowledged(self, write: Write) -> None:
        with self._lock:
            self._writes.append(write)
            self.acknowledged_count += 1

    def record_refused(self, item: str, site: str, began: float) -> None:
        with self._lock:
            self._forbidden[item] = f"{site} refused it"
            self._last_refusal_began[site] = began

    def has_refused(self, site: str, since: float) -> bool:
        """Whether the site has refused a request that began after `since`."""
        began = self._last_refusal_began.get(site)
        return began is not None and began > since

    def writes(self, site: str | None = None, since: float = 0) -> list[Write]:
        """Returns the writes that are still expected, optionally of one site or since some time.

        Call this before reading the contents to compare them with.
        """
        with self._lock:
            return [
                write
                for write in self._writes
                if site in (None, write.site) and write.began >= since
            ]

    def discard(self, writes: Iterable[Write], reason: str | None) -> None:
        """Stops expecting these writes.

        With a `reason`, they must not appear either. With None, they may or may not exist.
        """
        items = {write.item for write in writes}
        with self._lock:
            self._writes = [write for write in self._writes if write.item not in items]
            if reason:
                self._forbidden |= dict.fromkeys(items, reason)

    def clear(self) -> None:
        with self._lock:
            self._writes.clear()
            self._forbidden.clear()

    def differences(self, expected: Iterable[Write], found: Contents) -> list[str]:
        """Describes the expected writes that `found` lacks, and the forbidden items that it has."""
        with self._lock:
            unexpected = [
                f"{item} is there, although {self._forbidden[item]}"
                for item in found
                if item in self._forbidden
            ]
        return [*find_missing(expected, found), *unexpected]


def key_writes(writes: Iterable[Write]) -> list[Write]:
    return [write for write in writes if write.is_key]


def last_revision(writes: Iterable[Write]) -> int:
    return max((write.revision for write in key_writes(writes)), default=0)


def find_missing(expected: Iterable[Write], found: Contents) -> list[str]:
    differences = []
    for write in expected:
        if write.item not in found:
            differences.append(f"{write} is missing")
        elif write.is_key and found[write.item] != write.revision:
            differences.append(f"{write} has revision {found[write.item]}")
    return differences


def find_holes(writes: Iterable[Write], found: Contents) -> list[str]:
    """Describes the keys that are missing from `found`, although a later write is there.

    Leases and roles have no revisions, and so no order.
    """
    keys = key_writes(writes)
    last_found = last_revision(write for write in keys if write.item in found)
    return [
        f"{write} is missing, although revision {last_found} is there"
        for write in keys
        if write.revision < last_found and write.item not in found
    ]


def find_late_writes(
    old_primary_writes: Iterable[Write], new_primary_writes: Iterable[Write], promoted_at: float
) -> list[str]:
    """The writes that the old primary has accepted after a promotion.

    The promotion is over at `promoted_at`, when its command returned, or as soon as the new
    primary has acknowledged a write, whichever is earlier.
    """
    promotion_end = min([promoted_at, *(write.ended for write in new_primary_writes)])
    return [
        f"{write} began {write.began - promotion_end:.3f} s after the promotion"
        for write in old_primary_writes
        if write.began > promotion_end
    ]
