"""The checks of the counter accept what is allowed, and find each mistake that a store can make.

The counter is a Kubernetes object that one client increments and watches. A `State` has its count,
the index of the write that stored it, and the revision. The `previous_state` of a `Read` is the
last state that the client had read or written before it.
"""

import unittest

from kube.history import Event, History, Outcome, Read, State, Write

FIRST = State(count=1, attempt=0, revision=11)
DELAYED = State(count=2, attempt=1, revision=15)
LAST = State(count=3, attempt=4, revision=20)


def valid_history():
    """A write with an unknown outcome is executed late, and makes the next one conflict.

    Another is never executed.
    """
    writes = [
        Write(Outcome.ACKNOWLEDGED, ended_at=1, result=FIRST),
        Write(Outcome.UNKNOWN, ended_at=2),
        Write(Outcome.CONFLICT, ended_at=3),
        Write(Outcome.UNKNOWN, ended_at=4),
        Write(Outcome.ACKNOWLEDGED, ended_at=8, result=LAST),
    ]
    reads = [
        Read(FIRST, previous_state=FIRST),
        Read(DELAYED, previous_state=FIRST),
        Read(LAST, previous_state=LAST),
    ]
    return History(
        State(count=0, attempt=-1, revision=10),
        writes,
        reads,
        [Event(FIRST, arrived_at=0.9), Event(DELAYED, arrived_at=2.5), Event(LAST, arrived_at=10)],
    )


class Violations(unittest.TestCase):
    def assert_finds(self, history, text):
        self.assertIn(text, "\n".join(history.violations()))

    def with_events(self, *states):
        history = valid_history()
        history.events = [Event(state, arrived_at=0) for state in states]
        return history

    def test_a_write_with_an_unknown_outcome_may_be_executed_or_not(self):
        self.assertEqual(valid_history().violations(), [])

    def test_a_missed_repeated_or_swapped_event_is_a_violation(self):
        for states in [(FIRST, LAST), (FIRST, DELAYED, DELAYED, LAST), (DELAYED, FIRST, LAST)]:
            self.assert_finds(self.with_events(*states), "missed, repeated or out of order")

    def test_a_write_that_is_executed_twice_is_a_violation(self):
        self.assert_finds(
            self.with_events(FIRST, DELAYED, LAST, State(count=4, attempt=4, revision=21)),
            "missed, repeated or out of order",
        )

    def test_an_acknowledged_write_that_another_one_replaces_is_a_violation(self):
        history = valid_history()
        history.writes[1] = Write(Outcome.ACKNOWLEDGED, ended_at=2, result=DELAYED)
        history.events[1] = Event(State(count=2, attempt=3, revision=15), arrived_at=0)
        self.assert_finds(history, "an acknowledged write has no event")

    def test_a_rejected_write_that_is_executed_is_a_violation(self):
        self.assert_finds(
            self.with_events(FIRST, State(count=2, attempt=2, revision=15), LAST),
            "rejected, but executed",
        )

    def test_an_event_without_a_write_is_a_violation(self):
        self.assert_finds(
            self.with_events(FIRST, DELAYED, LAST, State(count=4, attempt=5, revision=21)),
            "nobody wrote",
        )

    def test_a_stale_read_is_a_violation(self):
        history = valid_history()
        history.reads.append(Read(DELAYED, previous_state=LAST))
        self.assert_finds(history, "went back")

    def test_a_read_of_a_write_that_is_lost_later_is_a_violation(self):
        history = valid_history()
        history.reads.append(Read(State(count=3, attempt=3, revision=18), previous_state=DELAYED))
        self.assert_finds(history, "a state that was read has no event")


class Figures(unittest.TestCase):
    def test_a_pause_spans_failed_writes_and_the_start_of_the_fault(self):
        self.assertEqual(
            [valid_history().longest_write_pause(since) for since in (0, 5, 9)], [7, 7, 0]
        )

    def test_a_delay_counts_from_the_acknowledgement(self):
        self.assertEqual([valid_history().longest_event_delay(since) for since in (0, 11)], [2, 0])
