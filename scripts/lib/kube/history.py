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
    """One attempt to increment the counter. `State.attempt` is its index in `History.writes`."""

    outcome: Outcome
    ended_at: float
    # The state that the write stored, or None if it was not acknowledged.
    result: State | None = None


@dataclass(frozen=True)
class Read:
    state: State
    # The last state that the writer had read or written before this read.
    previous_state: State


@dataclass(frozen=True)
class Event:
    state: State
    arrived_at: float


@dataclass
class History:
    initial: State
    writes: list[Write] = field(default_factory=list)
    reads: list[Read] = field(default_factory=list)
    events: list[Event] = field(default_factory=list)

    def violations(self) -> list[str]:
        """Call it after the last write, once the watch has reached the latest revision."""
        states = [self.initial, *(event.state for event in self.events)]
        watched_states = set(states)
        violations = [
            f"an event was missed, repeated or out of order: {after} follows {before}"
            for before, after in pairwise(states)
            if after.count != before.count + 1
            or after.revision <= before.revision
            or after.attempt <= before.attempt
        ]

        for state in states[1:]:
            if not 0 <= state.attempt < len(self.writes):
                violations.append(f"nobody wrote {state}")
            elif self.writes[state.attempt].outcome is Outcome.CONFLICT:
                violations.append(f"a write was rejected, but executed: {state}")

        for write in self.writes:
            if write.result and write.result not in watched_states:
                violations.append(f"an acknowledged write has no event: {write.result}")

        for read in self.reads:
            if read.state.revision < read.previous_state.revision:
                violations.append(
                    f"the counter went back: {read.state} was read after {read.previous_state}"
                )
            elif read.state not in watched_states:
                violations.append(f"a state that was read has no event: {read.state}")
        return violations

    def count_writes(self, outcome: Outcome, since: float = 0) -> int:
        return sum(write.outcome is outcome and write.ended_at > since for write in self.writes)

    def longest_write_pause(self, since: float) -> float:
        """The longest time between two acknowledgements, of which the second came after `since`."""
        times = [write.ended_at for write in self.writes if write.result]
        return max(
            (after - before for before, after in pairwise(times) if after > since), default=0
        )

    def longest_event_delay(self, since: float) -> float:
        """The longest time from an acknowledgement to its event, among the events that came after
        `since`.
        """
        acknowledged_at = {write.result: write.ended_at for write in self.writes if write.result}
        events = [
            event
            for event in self.events
            if event.arrived_at > since and event.state in acknowledged_at
        ]
        return max([0, *(event.arrived_at - acknowledged_at[event.state] for event in events)])
