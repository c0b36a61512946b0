import unittest

from launcher.processes import Failure
from outages.survival.comparison import TrialResult, violations, wrong_writes

# Two uses. A use is one kind of call by one client. A result has the reason why each has failed in
# an outage, or None if it has survived.
READ, WATCH = "aetcd read", "aetcd watch"
ALL_SURVIVE = TrialResult({READ: None, WATCH: None})
WATCH_FAILS = TrialResult({READ: None, WATCH: "is silent"})


class ViolationsTest(unittest.TestCase):
    def test_only_what_survives_on_etcd_must_survive(self):
        self.assertEqual(
            violations(on_etcd=WATCH_FAILS, on_quorate=WATCH_FAILS)
            + violations(on_etcd=WATCH_FAILS, on_quorate=ALL_SURVIVE),
            [],
        )
        self.assertEqual(
            violations(on_etcd=ALL_SURVIVE, on_quorate=WATCH_FAILS),
            ["aetcd watch survives only on etcd: is silent"],
        )

    def test_an_empty_comparison_fails(self):
        self.assertEqual(
            violations(
                on_etcd=TrialResult({READ: "refused", WATCH: "refused"}), on_quorate=ALL_SURVIVE
            ),
            ["nothing survives on etcd"],
        )

        broken = TrialResult(WATCH_FAILS.problems, failed_without_fault=[WATCH])
        self.assertEqual(
            violations(on_etcd=broken, on_quorate=WATCH_FAILS),
            ["aetcd watch fails on etcd without a fault: is silent"],
        )

    def test_a_saved_result_must_cover_all_uses(self):
        only_read = TrialResult({READ: None})
        self.assertEqual(violations(on_etcd=ALL_SURVIVE, on_quorate=only_read), [])
        self.assertRaises(Failure, violations, only_read, ALL_SURVIVE)

    def test_a_repeated_or_lost_write_fails_although_all_uses_survive(self):
        wrong = wrong_writes(
            versions={"once": 1, "unacknowledged": 1, "twice": 2}, acknowledged=["once", "missing"]
        )
        self.assertEqual(
            violations(
                on_etcd=ALL_SURVIVE,
                on_quorate=TrialResult(ALL_SURVIVE.problems, wrong_writes=wrong),
            ),
            [
                "the write of twice was executed 2 times",
                "the acknowledged write of missing is lost",
            ],
        )
