"""Which items (keys, leases and users) a cluster must contain, given its responses."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from threading import Lock

# What one request makes of some items, such as "lease 7". None deletes an item.
Change = Mapping[str, str | None]


@dataclass
class Ledger:
    """The expected items, and the changes whose outcome is unknown.

    The clients leave an item alone after such a change, so it may take effect at any later time.
    """

    items: dict[str, str] = field(default_factory=dict)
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

    def compare(self, found: Mapping[str, str]) -> list[str]:
        """Returns the differences.

        An unknown change must be there entirely or not at all, and must stay once it was seen.
        """
        for change in list(self.unknown):
            if all(found.get(item) == state for item, state in change.items()):
                self.unknown.remove(change)
                self._apply(change)

        wrong = {item for item, _ in self.items.items() ^ found.items()}
        return [
            f"{item} should be {self.items.get(item, 'absent')}, but is {found.get(item, 'absent')}"
            for item in sorted(wrong)
        ]

    def _apply(self, change: Change) -> None:
        for item, state in change.items():
            if state is None:
                del self.items[item]
            else:
                self.items[item] = state
