import unittest

from outages.load import Observations
from outages.result import FaultImpact


def served(*ranges):
    """A member that acknowledges writes in these seconds, and reads and events until second 20."""
    times = [second for seconds in ranges for second in seconds]
    return Observations(writes=times, reads=list(range(21)), last_event=20)


class FaultImpactTest(unittest.TestCase):
    """Healthy members are those that must serve during the fault. `measure` gets their indexes.

    A watch is silent if it stays open, but receives no more events.
    """

    def test_the_pause_is_the_longest_of_any_healthy_member(self):
        observations = [
            Observations(has_watch_ended=True),
            served(range(3), range(4, 21)),
            served(range(5), range(9, 21)),
        ]
        self.assertIsNone(FaultImpact.measure(observations, [1], 0, 20).violation(3))
        self.assertEqual(
            FaultImpact.measure(observations, [1, 2], 0, 20).violation(3),
            "clients were not served for 5.0 s",
        )
        self.assertEqual(str(FaultImpact.measure(observations, [0], 0, 20)), "until the repair")

    def test_without_healthy_members_any_may_serve(self):
        self.assertEqual(
            str(FaultImpact.measure([served(range(10)), served(range(10, 21))], [], 0, 20)), "1.0 s"
        )

    def test_a_faulty_member_may_lose_its_lease_but_must_end_its_watch(self):
        faulty = Observations(has_lost_lease=True, last_event=1)
        result = FaultImpact.measure([faulty, served(range(21))], [1], 0, 20)
        self.assertEqual(str(result), "1.0 s; lost leases: 1; silent watches: 1")
        self.assertEqual(result.violation(3), "a watch was silent")

        faulty.has_watch_ended = True
        self.assertIsNone(FaultImpact.measure([faulty, served(range(21))], [1], 0, 20).violation(3))
