import unittest

from kube_bench.main import parse_arguments
from kube_bench.steady import ACTIVE_FINDING_PATTERN, disturbances, peaks_by_period


class SteadyTest(unittest.TestCase):
    def test_each_sample_counts_in_one_period(self) -> None:
        # The samples are split into four consecutive periods of about equal length.
        samples = [{"disk": value} for value in [1.0, 2, 9, 3, 4, 5, 6, 7, 8]]
        self.assertEqual([value for _, value in peaks_by_period(samples)], [2, 9, 5, 8])

    def test_an_election_is_a_disturbance_but_memory_is_not(self) -> None:
        quiet = {"elections": 0.0, "ended watches": 0, "kinds of findings": 0, "failed requests": 0}
        self.assertEqual(disturbances(quiet | {"anonymous memory, MB": 70}), [])
        self.assertEqual(disturbances(quiet | {"elections": 1}), ["elections: 1"])

    def test_flags_replace_the_defaults_of_the_light_load(self) -> None:
        def load_of(*words: str) -> list[int]:
            args = parse_arguments("", list(words))
            return [args.pods, args.rate, args.leases]

        self.assertEqual(load_of("steady"), [2_000, 10, 3])
        self.assertEqual(load_of("--rate=500", "steady", "--leases=7"), [2_000, 500, 7])
        self.assertEqual(load_of(), [150_000, 500, 1_000])

    def test_a_finding_that_has_ended_does_not_count(self) -> None:
        # A finding is a problem that a node diagnoses. Its metric is 1 while the problem lasts.
        metrics = (
            'quorate_findings{code="disk-slow",culprit="n1"} 1\n'
            'quorate_findings{code="no-leader",culprit=""} 0\n'
        )
        self.assertEqual(ACTIVE_FINDING_PATTERN.findall(metrics), ["disk-slow"])
