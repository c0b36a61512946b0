"""Records the writes of a load, and compares them with what a system returns."""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import pairwise

from launcher.verdict import Violation

# Each key below this prefix is sent once, with itself as the value, and is never deleted.
KEY_PREFIX = "load/"
DIFFERENCES_SHOWN = 5


@dataclass(frozen=True)
class StoredKey:
    value: bytes
    revision: int
    # The number of times that the key was written.
    version: int


Keys = Mapping[str, StoredKey]
# A key, and the revision in which it was written.
Event = tuple[str, int]


@dataclass
class Ledger:
    """Only grows, so a check may use a `copy` from before its read while the load continues."""

    # The revision of each acknowledged key.
    keys: dict[str, int] = field(default_factory=dict)
    # The names that a web app has confirmed.
    names: list[str] = field(default_factory=list)

    def copy(self) -> "Ledger":
        return Ledger(self.keys.copy(), self.names.copy())

    def key_differences(self, stored: Keys) -> list[str]:
        """A write without a response may be missing, but must not have been executed twice."""
        lost = [
            f"{key} was acknowledged at revision {revision}, but is {stored.get(key, 'missing')}"
            for key, revision in self.keys.items()
            if key not in stored or stored[key].revision != revision
        ]
        altered = [
            f"{key} was written once, but is {found}"
            for key, found in stored.items()
            if key.startswith(KEY_PREFIX) and (found.version != 1 or found.value != key.encode())
        ]
        return lost + altered

    def name_differences(self, listed: Iterable[str]) -> list[str]:
        counts = Counter(listed)
        lost = [f"{name} is missing" for name in self.names if name not in counts]
        repeated = [
            f"{name} is listed {count} times" for name, count in counts.items() if count > 1
        ]
        return lost + repeated


def copy_differences(original: Keys, copy: Keys) -> list[str]:
    return [
        f"{key} is {copy.get(key, 'missing')} instead of {original.get(key, 'absent')}"
        for key in sorted({*original, *copy})
        if original.get(key) != copy.get(key)
    ]


def expected_events(stored: Keys) -> list[Event]:
    """What a watch of `KEY_PREFIX` must have received, in order."""
    events = ((key, found.revision) for key, found in stored.items() if key.startswith(KEY_PREFIX))
    return sorted(events, key=lambda event: event[1])


def event_differences(expected: Sequence[Event], received: Sequence[Event]) -> list[str]:
    """`received` may continue with later events."""
    for index, event in enumerate(expected):
        found = received[index] if index < len(received) else "missing"
        if found != event:
            return [f"event {index + 1} is {found} instead of {event}"]

    return [
        f"the event {later} follows {earlier}"
        for earlier, later in pairwise(received)
        if later[1] <= earlier[1]
    ]


def require_none(what: str, differences: list[str]) -> None:
    if differences:
        heading = f"{what} ({len(differences)} in all):"
        raise Violation("\n  ".join([heading, *differences[:DIFFERENCES_SHOWN]]))
