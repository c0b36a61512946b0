"""The checks of ten years find growth and stale metrics, and use the shipped settings."""

import os
import subprocess
import sys
import tempfile
import time
import unittest
from pathlib import Path

from ten_years.clock import JumpingClock
from ten_years.growth import Kind, compare
from ten_years.health import stale_series
from ten_years.settings import node_settings


def has_grown(kind, early, late):
    years = [[{("node", kind): value} for value in year] for year in (early, late)]
    (comparison,) = compare(*years)
    return comparison.has_grown


class GrowthTest(unittest.TestCase):
    def test_a_log_that_fills_and_empties_has_not_grown(self):
        self.assertFalse(has_grown(Kind.SIZE, [1000, 5000, 9000], [8000, 9000, 1000]))

    def test_a_steady_leak_has_grown(self):
        self.assertTrue(has_grown(Kind.MEMORY, [30_000, 30_500], [35_000, 35_500]))

    def test_one_descriptor_per_year_has_grown(self):
        self.assertTrue(has_grown(Kind.DESCRIPTORS, [40, 41], [48, 49]))


class StaleMetricsTest(unittest.TestCase):
    def test_a_series_is_stale_if_any_of_its_subjects_is_gone(self):
        stale = ['peers{Local="a",Remote="c"} 0', 'up{pool="web",backend="host:2"} 0']
        current = ["# HELP peers", 'peers{Local="a",Remote="b"} 1', 'findings{culprit=""} 0']

        found = stale_series("\n".join(current + stale), {"a", "b", "host:1"})

        self.assertEqual(found, stale)


class SettingsTest(unittest.TestCase):
    def test_compose_keeps_the_default_compaction(self):
        settings = node_settings("compose")

        self.assertNotIn("compact-when-full", settings)
        self.assertEqual(settings["reap-after"], "10m")
        self.assertNotIn("join", settings)

    def test_systemd_has_a_retention(self):
        settings = node_settings("systemd")

        self.assertEqual(settings["auto-compaction-retention"], "1h")
        self.assertNotIn("cert-file", settings)


class ClockTest(unittest.TestCase):
    def test_jumps_add_up_in_another_process(self):
        with tempfile.TemporaryDirectory() as folder:
            clock = JumpingClock(Path(folder), has_planted_leak=False)
            clock.jump(1_000_000)
            clock.jump(2_000_000)

            before = time.time()
            command = [sys.executable, "-c", "import time; print(time.time())"]
            printed = subprocess.check_output(command, env=os.environ | clock.environment)

            self.assertLessEqual(before, float(printed) - 3_000_000)
            self.assertLessEqual(float(printed) - 3_000_000, time.time())
