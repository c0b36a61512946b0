"""A ledger records what a cluster must contain.

A change maps items to their new state, with None for a deletion. An "unknown" change is one whose
outcome is unknown.
"""

import unittest

from power_cut.ledger import Ledger


class LedgerTest(unittest.TestCase):
    def test_lost_stale_and_resurrected_items_are_found(self) -> None:
        ledger = Ledger()
        ledger.acknowledge({"a": "1", "b": "1", "c": "1"}, revision=2)
        ledger.acknowledge({"b": "2", "c": None}, revision=3)
        self.assertEqual(ledger.reconcile({"a": "1", "b": "2"}), [])
        self.assertEqual(
            ledger.reconcile({"b": "1", "c": "1"}),
            [
                "a should be 1, but is absent",
                "b should be 2, but is 1",
                "c should be absent, but is 1",
            ],
        )

    def test_an_unknown_change_may_appear_late_but_must_then_persist(self) -> None:
        ledger = Ledger(unknown=[{"a": "1"}])
        self.assertEqual(ledger.reconcile({}), [])
        self.assertEqual(ledger.reconcile({"a": "1"}), [])
        self.assertEqual(ledger.reconcile({}), ["a should be 1, but is absent"])

    def test_half_of_an_unknown_change_is_wrong(self) -> None:
        ledger = Ledger(items={"lease": "1", "key": "1"}, unknown=[{"lease": None, "key": None}])
        self.assertEqual(ledger.reconcile({"key": "1"}), ["lease should be 1, but is absent"])
