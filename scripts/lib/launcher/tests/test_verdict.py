"""How the end of a drill, or of one of its clients, becomes the exit code.

A drill is a script that injects faults into a real cluster, and checks its guarantees.
"""

import io
import unittest
from contextlib import redirect_stdout
from unittest.mock import Mock, patch

from launcher.load import Workers
from launcher.processes import Failure, Undecided
from launcher.verdict import Violation, run_to_verdict


class Verdicts(unittest.TestCase):
    def test_only_a_violation_fails_a_drill(self) -> None:
        # Each case is the exception that the drill raises, and the expected exit code: 0 for
        # passed, 1 for failed and 2 for undecided.
        undecided_cases = [
            (error, 2) for error in (Failure, Undecided, OSError, SystemExit, KeyError)
        ]
        for error, exit_code in [(None, 0), (Violation("lost:\n  a key"), 1), *undecided_cases]:
            with (
                self.subTest(error),
                patch("signal.signal"),
                redirect_stdout(io.StringIO()) as output,
            ):
                verdict = run_to_verdict(Mock(side_effect=error))
                self.assertEqual(verdict, exit_code)
                self.assertRegex(output.getvalue().splitlines()[-1], f"^{verdict.name}:")

    def test_the_failure_of_a_client_reaches_the_drill(self) -> None:
        workers = Workers()
        with self.assertRaisesRegex(Failure, "refused"), workers.running():
            workers.spawn(Mock(side_effect=Failure("refused")))
