import unittest

from kube_bench.steady import ACTIVE_FINDING_PATTERN, peaks_by_period


class SteadyTest(unittest.TestCase):
    def test_each_sample_counts_in_one_period(self) -> None:
        # The samples are split into four consecutive periods of about equal length.
        samples = [{"disk": value} for value in [1.0, 2, 9, 3, 4, 5, 6, 7, 8]]
        self.assertEqual([value for _, value in peaks_by_period(samples)], [2, 9, 5, 8])

    def test_a_finding_that_has_ended_does_not_count(self) -> None:
        # A finding is a problem that a node diagnoses. Its metric is 1 while the problem lasts.
        metrics = (
            'quorate_findings{code="disk-slow",culprit="n1"} 1\n'
            'quorate_findings{code="no-leader",culprit=""} 0\n'
        )
        self.assertEqual(ACTIVE_FINDING_PATTERN.findall(metrics), ["disk-slow"])
