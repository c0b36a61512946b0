import unittest

from outages.load import Observations
from outages.result import FaultImpact


def member_writing_in(*ranges):
    """A member that acknowledges writes in these seconds, and reads and events until second 20."""
    times = [second for seconds in ranges for second in seconds]
    return Observations(writes=times, reads=list(range(21)), last_event=20)


def measure(observations, healthy):
    return FaultImpact.measure(observations, healthy, began=0, ended=20)


class FaultImpactTest(unittest.TestCase):
    """Healthy members are those that must serve during the fault. `measure` gets their indexes.

    A watch is silent if it stays open, but receives no more events.
    """

    def test_the_pause_is_the_longest_of_any_healthy_member(self):
        observations = [
            Observations(has_watch_ended=True),
            member_writing_in(range(3), range(4, 21)),
            member_writing_in(range(5), range(9, 21)),
        ]
        self.assertIsNone(measure(observations, healthy=[1]).violation(pause_seconds_max=3))
        self.assertEqual(
            measure(observations, healthy=[1, 2]).violation(pause_seconds_max=3),
            "clients were not served for 5.0 s",
        )
        # Member 0 serves nothing, so its pause lasts until the fault ends.
        self.assertEqual(str(measure(observations, healthy=[0])), "until the repair")

    def test_without_healthy_members_any_may_serve(self):
        self.assertEqual(
            str(
                measure(
                    [member_writing_in(range(10)), member_writing_in(range(10, 21))], healthy=[]
                )
            ),
            "1.0 s",
        )

    def test_a_faulty_member_may_lose_its_lease_but_must_end_its_watch(self):
        faulty = Observations(has_lost_lease=True, last_event=1)
        result = measure([faulty, member_writing_in(range(21))], healthy=[1])
        self.assertEqual(str(result), "1.0 s; lost leases: 1; silent watches: 1")
        self.assertEqual(result.violation(pause_seconds_max=3), "a watch was silent")

        faulty.has_watch_ended = True
        self.assertIsNone(
            measure([faulty, member_writing_in(range(21))], healthy=[1]).violation(
                pause_seconds_max=3
            )
        )
