import unittest

from launcher.processes import Failure
from outages.survival.comparison import TrialResult, violations, wrong_writes

# Two uses. A use is one kind of call by one client. A result has the reason why each has failed in
# an outage, or None if it has survived.
READ, WATCH = "aetcd read", "aetcd watch"
ALL = TrialResult({READ: None, WATCH: None})
SOME = TrialResult({READ: None, WATCH: "is silent"})


class ViolationsTest(unittest.TestCase):
    def test_only_what_survives_on_etcd_must_survive(self):
        self.assertEqual(violations(SOME, SOME) + violations(SOME, ALL), [])
        self.assertEqual(violations(ALL, SOME), ["aetcd watch survives only on etcd: is silent"])

    def test_an_empty_comparison_fails(self):
        self.assertEqual(
            violations(TrialResult({READ: "refused", WATCH: "refused"}), ALL),
            ["nothing survives on etcd"],
        )

        broken = TrialResult(SOME.problems, failed_without_fault=[WATCH])
        self.assertEqual(
            violations(broken, SOME), ["aetcd watch fails on etcd without a fault: is silent"]
        )

    def test_a_saved_result_must_cover_all_uses(self):
        only_read = TrialResult({READ: None})
        self.assertEqual(violations(ALL, only_read), [])
        self.assertRaises(Failure, violations, only_read, ALL)

    def test_a_repeated_or_lost_write_fails_although_all_uses_survive(self):
        wrong = wrong_writes(
            {"once": 1, "unacknowledged": 1, "twice": 2}, acknowledged=["once", "missing"]
        )
        self.assertEqual(
            violations(ALL, TrialResult(ALL.problems, wrong_writes=wrong)),
            [
                "the write of twice was executed 2 times",
                "the acknowledged write of missing is lost",
            ],
        )
