"""What the writer and the watcher of the counter saw, and whether that is allowed. No I/O.

The counter is a Kubernetes object that one writer increments by compare-and-set. Each attempt
stores its own number with the count, so every event names the write that caused it.
"""

from dataclasses import dataclass, field
from enum import Enum, auto
from itertools import pairwise


@dataclass(frozen=True)
class State:
    count: int
    attempt: int
    # The resource version, which is the store's revision.
    revision: int


class Outcome(Enum):
    ACKNOWLEDGED = auto()
    # The API server repeats a transaction that compared unequal, and then finds a conflict. So this
    # is also what a client sees if the store executes a write twice.
    CONFLICT = auto()
    UNKNOWN = auto()


@dataclass(frozen=True)
class Write:
    """Its index in the history is the number of its attempt."""

    outcome: Outcome
    ended: float
    # Only if it was acknowledged.
    result: State | None = None


@dataclass(frozen=True)
class Read:
    state: State
    # The last state that the writer had read or written before this read.
    known: State


@dataclass(frozen=True)
class Event:
    state: State
    arrived: float


@dataclass
class History:
    initial: State
    writes: list[Write] = field(default_factory=list)
    reads: list[Read] = field(default_factory=list)
    events: list[Event] = field(default_factory=list)

    def violations(self) -> list[str]:
        """Call it after the last write, once the watch has reached the latest revision."""
        states = [self.initial, *(event.state for event in self.events)]
        existed = set(states)
        found = [
            f"an event was missed, repeated or out of order: {after} follows {before}"
            for before, after in pairwise(states)
            if after.count != before.count + 1
            or after.revision <= before.revision
            or after.attempt <= before.attempt
        ]

        for state in states[1:]:
            if not 0 <= state.attempt < len(self.writes):
                found.append(f"nobody wrote {state}")
            elif self.writes[state.attempt].outcome is Outcome.CONFLICT:
                found.append(f"a write was rejected, but executed: {state}")

        for write in self.writes:
            if write.result and write.result not in existed:
                found.append(f"an acknowledged write has no event: {write.result}")

        for read in self.reads:
            if read.state.revision < read.known.revision:
                found.append(f"the counter went back: {read.state} was read after {read.known}")
            elif read.state not in existed:
                found.append(f"a state that was read has no event: {read.state}")
        return found

    def count(self, outcome: Outcome, since: float = 0) -> int:
        return sum(write.outcome is outcome and write.ended > since for write in self.writes)

    def longest_pause(self, since: float) -> float:
        """The longest time between two acknowledgements, of which the second came after `since`."""
        times = [write.ended for write in self.writes if write.result]
        return max(
            (after - before for before, after in pairwise(times) if after > since), default=0
        )

    def longest_delay(self, since: float) -> float:
        """The longest time from an acknowledgement to its event, among the events that came after
        `since`.
        """
        acknowledged = {write.result: write.ended for write in self.writes if write.result}
        events = [
            event for event in self.events if event.arrived > since and event.state in acknowledged
        ]
        return max([0, *(event.arrived - acknowledged[event.state] for event in events)])
