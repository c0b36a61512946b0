"""Tests the ledger: the record of the writes that each site, or cluster, has acknowledged."""

import unittest

from failover.ledger import Ledger, Write, find_holes, find_late_writes, find_missing, last_revision


def key_write(revision, site="east", began=0.0):
    return Write(f"key {site}/{revision}", site, revision, began, ended=began + 1)


def contents(*writes):
    """What a cluster with these writes returns: each item, with its revision if it is a key."""
    return {write.item: write.revision if write.is_key else 0 for write in writes}


LEASE_WRITE = Write("lease 7", "east", revision=9, began=0, ended=1)


class ChecksTest(unittest.TestCase):
    def test_a_key_needs_its_revision_and_a_lease_only_has_to_exist(self):
        self.assertEqual(
            find_missing(
                [key_write(2), LEASE_WRITE], contents(key_write(2), key_write(3), LEASE_WRITE)
            ),
            [],
        )
        self.assertEqual(len(find_missing([key_write(2), LEASE_WRITE], {})), 2)
        self.assertIn("has revision 5", find_missing([key_write(2)], {key_write(2).item: 5})[0])

    def test_a_lost_key_is_a_hole_only_if_a_later_one_survives(self):
        writes = [key_write(2), key_write(3), key_write(4), LEASE_WRITE]
        for survivors in ([], [key_write(2)], [key_write(2), LEASE_WRITE], writes):
            self.assertEqual(find_holes(writes, contents(*survivors)), [])
        (hole,) = find_holes(writes, contents(key_write(2), key_write(4)))
        self.assertIn("east/3", hole)

    def test_a_lease_has_no_revision_to_wait_for(self):
        self.assertEqual(last_revision([key_write(2), LEASE_WRITE]), 2)

    def test_a_write_is_late_only_if_it_began_after_the_promotion(self):
        # The two lists are the writes of the old primary and those of the new one.
        self.assertEqual(find_late_writes([key_write(2, began=9.5)], [], promoted_at=10), [])
        self.assertEqual(len(find_late_writes([key_write(2, began=10.5)], [], promoted_at=10)), 1)

    def test_a_response_of_the_new_primary_proves_the_promotion(self):
        self.assertEqual(
            len(
                find_late_writes(
                    [key_write(2, began=9.5)], [key_write(3, "west", began=8)], promoted_at=10
                )
            ),
            1,
        )


class LedgerTest(unittest.TestCase):
    def setUp(self):
        self.ledger = Ledger()
        for write in (key_write(2), key_write(3, began=5), key_write(4, "west", began=6)):
            self.ledger.record_acknowledged(write)

    def test_writes_are_selected_by_cluster_and_time(self):
        self.assertEqual(self.ledger.writes("east", since=1), [key_write(3, began=5)])

    def test_a_lost_write_must_not_reappear(self):
        self.ledger.discard(self.ledger.writes("west"), "it was lost")
        remaining_writes = self.ledger.writes()
        self.assertEqual(self.ledger.differences(remaining_writes, contents(*remaining_writes)), [])
        self.assertEqual(
            self.ledger.differences([], contents(key_write(4, "west"))),
            ["key west/4 is there, although it was lost"],
        )

    def test_a_write_discarded_without_a_reason_may_be_present_or_absent(self):
        self.ledger.discard(self.ledger.writes(), reason=None)
        for found in ({}, contents(key_write(2))):
            self.assertEqual(self.ledger.differences(self.ledger.writes(), found), [])

    def test_a_refused_write_must_not_appear(self):
        self.ledger.record_refused("role r", "west", began=7)
        self.assertEqual(len(self.ledger.differences([], {"role r": 0})), 1)
        self.assertTrue(self.ledger.has_refused("west", since=6))
        self.assertFalse(self.ledger.has_refused("west", since=8))
        self.assertFalse(self.ledger.has_refused("east", since=0))
