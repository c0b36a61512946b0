import unittest

from outages.survival import CONTROL, violations

READ, WATCH = ("aetcd", "read"), ("aetcd", "watch")
ALL = {READ: None, WATCH: None}
SOME = {READ: None, WATCH: "is silent"}


class ViolationsTest(unittest.TestCase):
    def test_only_what_survives_on_etcd_must_survive(self):
        self.assertEqual(violations("cut-off", SOME, SOME) + violations("cut-off", SOME, ALL), [])
        self.assertEqual(violations("cut-off", ALL, SOME), ["cut-off: aetcd watch survives only on etcd: is silent"])

    def test_an_empty_comparison_fails(self):
        self.assertEqual(violations("cut-off", {READ: "refused"}, ALL), ["cut-off: nothing survives on etcd"])
        self.assertEqual(violations(CONTROL, SOME, SOME), ["none: aetcd watch fails on etcd without a fault: is silent"])
