"""The checks of an upgrade find each kind of wrong data."""

import unittest

from upgrade.ledger import Ledger, StoredKey, copy_differences, event_differences, expected_events

LEDGER = Ledger(keys={"load/9": 5}, names=["Ann"])
# The write of load/10 had no response.
STORED = {
    "load/10": StoredKey(b"load/10", revision=7, version=1),
    "load/9": StoredKey(b"load/9", revision=5, version=1),
    "services/webapp/1": StoredKey(b"{}", revision=6, version=3),
}


class Differences(unittest.TestCase):
    def test_a_write_without_a_response_may_exist_once(self):
        self.assertEqual(LEDGER.key_differences(STORED), [])
        self.assertEqual(LEDGER.name_differences(["Bob", "Ann"]), [])

    def test_a_lost_moved_altered_or_repeated_key_is_found(self):
        self.assertEqual(len(LEDGER.key_differences({})), 1)
        for change in [
            {"load/9": StoredKey(b"load/9", revision=8, version=1)},
            {"load/9": StoredKey(b"other", revision=5, version=1)},
            {"load/10": StoredKey(b"load/10", revision=8, version=2)},
        ]:
            self.assertEqual(len(LEDGER.key_differences(STORED | change)), 1, change)

    def test_a_lost_or_repeated_name_is_found(self):
        self.assertEqual(
            LEDGER.name_differences(["Bob", "Bob"]), ["Ann is missing", "Bob is listed 2 times"]
        )

    def test_a_copy_has_neither_more_nor_fewer_keys(self):
        self.assertEqual(copy_differences(STORED, dict(STORED)), [])
        self.assertEqual(len(copy_differences(STORED, {})), 3)
        self.assertEqual(len(copy_differences({}, STORED)), 3)

    def test_a_watch_gets_each_event_once_and_in_order(self):
        first, second = expected = expected_events(STORED)
        self.assertEqual(expected, [("load/9", 5), ("load/10", 7)])
        self.assertEqual(event_differences(expected, [first, second, ("load/11", 9)]), [])

        for received in [[first], [second, first], [first, first, second], [first, second, second]]:
            self.assertEqual(len(event_differences(expected, received)), 1, received)
