"""Which items (keys, leases and users) a cluster must contain, given its responses."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from threading import Lock

# The new state of each item, such as "lease 7", that one request changes. None deletes an item.
Change = Mapping[str, str | None]


@dataclass
class Ledger:
    """The expected items, and the changes whose outcome is unknown.

    Such a change may take effect at any later time, so the clients never touch its items again.
    """

    items: dict[str, str] = field(default_factory=dict)
    # The changes whose outcome is unknown.
    unknown: list[Change] = field(default_factory=list)
    # The number of acknowledged requests, their highest revision, and the revision of the last
    # acknowledged compaction.
    acknowledged: int = 0
    revision: int = 0
    compacted: int = 0

    def __post_init__(self) -> None:
        self._lock = Lock()

    def acknowledge(self, change: Change, revision: int) -> None:
        with self._lock:
            self._apply(change)
            self.acknowledged += 1
            self.revision = max(self.revision, revision)

    def reconcile(self, actual_items: Mapping[str, str]) -> list[str]:
        """Applies the unknown changes that have taken effect, and returns all other differences.

        An unknown change must have taken effect entirely or not at all. Once it has been seen, it
        is expected in all later calls.
        """
        for change in list(self.unknown):
            if all(actual_items.get(item) == state for item, state in change.items()):
                self.unknown.remove(change)
                self._apply(change)

        differing_items = {item for item, _ in self.items.items() ^ actual_items.items()}
        return [
            f"{item} should be {self.items.get(item, 'absent')}, "
            f"but is {actual_items.get(item, 'absent')}"
            for item in sorted(differing_items)
        ]

    def _apply(self, change: Change) -> None:
        for item, state in change.items():
            if state is None:
                del self.items[item]
            else:
                self.items[item] = state
