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
        undecided = [(error, 2) for error in (Failure, Undecided, OSError, SystemExit, KeyError)]
        for error, code in [(None, 0), (Violation("lost:\n  a key"), 1), *undecided]:
            with (
                self.subTest(error),
                patch("signal.signal"),
                redirect_stdout(io.StringIO()) as output,
            ):
                verdict = run_to_verdict(Mock(side_effect=error))
                self.assertEqual(verdict, code)
                self.assertRegex(output.getvalue().splitlines()[-1], f"^{verdict.name}:")

    def test_the_failure_of_a_client_reaches_the_drill(self) -> None:
        workers = Workers()
        with self.assertRaisesRegex(Failure, "refused"), workers.running():
            workers.spawn(Mock(side_effect=Failure("refused")))
