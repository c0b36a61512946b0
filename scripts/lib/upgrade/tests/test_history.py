import unittest

from upgrade.history import History, history_differences
from upgrade.ledger import StoredKey

KEYS = {2: {"a": StoredKey(b"first", 2, 1)}, 3: {"a": StoredKey(b"second", 3, 2)}}
ENTRIES = {2: {"revision": 2, "unix_ms": 10}, 3: {"revision": 3, "unix_ms": 20}}
ORIGINAL = History(KEYS, ENTRIES)


class HistoryDifferences(unittest.TestCase):
    def test_an_added_field_is_no_difference(self):
        entries = {revision: entry | {"new": 1} for revision, entry in ENTRIES.items()}

        self.assertEqual(history_differences(ORIGINAL, History(KEYS, entries)), [])

    def test_a_lost_earlier_value_is_found(self):
        (difference,) = history_differences(ORIGINAL, History(KEYS | {2: {}}, ENTRIES))

        self.assertIn("at revision 2, a is missing", difference)

    def test_a_changed_time_is_found(self):
        entries = ENTRIES | {3: {"revision": 3, "unix_ms": None}}

        self.assertEqual(
            history_differences(ORIGINAL, History(KEYS, entries)),
            ["revision 3 has the unix_ms None instead of 20"],
        )

    def test_a_lost_entry_is_found(self):
        differences = history_differences(ORIGINAL, History(KEYS, {3: ENTRIES[3]}))

        self.assertIn("revision 2 has the revision None instead of 2", differences)
