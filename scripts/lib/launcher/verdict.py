"""Runs a drill to its end, and turns the outcome into a report and an exit code.

A drill is a script that injects faults into a real cluster, and checks its guarantees.
"""

import json
import sys
import time
import traceback
from collections.abc import Callable
from dataclasses import dataclass, field
from enum import IntEnum
from pathlib import Path

from .processes import Failure, Undecided, exit_on_signals


class Verdict(IntEnum):
    """The exit codes of `quorate chaos`."""

    PASSED = 0
    FAILED = 1
    UNDECIDED = 2


class Violation(Exception):
    """A guarantee was violated."""


@dataclass
class Report:
    """The details that a drill fills in, which are printed or saved with its verdict."""

    # Lines to print before and after the verdict.
    summary: list[str] = field(default_factory=list)
    footer: list[str] = field(default_factory=list)
    # If there are any figures, they are saved with the verdict as verdict.json in the folder.
    figures: dict[str, object] = field(default_factory=dict)
    folder: Path | None = None
    # The reason to give after a signal. The default fits a drill that ends at its first violation.
    interruption: str = "interrupted; no check had failed."

    def create_folder(self, out: Path | None, drill: str, seed: int | None = None) -> Path:
        """Returns an empty folder for logs and evidence: `out`, or else a new one below
        ./quorate-chaos.
        """
        suffix = "" if seed is None else f"-{seed}"
        folder = out or Path(f"quorate-chaos/{drill}-{time.strftime('%Y%m%d-%H%M%S')}{suffix}")
        folder.mkdir(parents=True, exist_ok=True)
        if any(folder.iterdir()):
            raise Undecided(f"{folder} is not empty")
        self.folder = folder
        return folder


def run_to_verdict(drill: Callable[[Report], None]) -> Verdict:
    """Only a `Violation` fails the drill. Any other exception leaves it undecided."""
    exit_on_signals()
    report = Report()
    verdict, reason = _run_and_classify(drill, report)

    if report.folder and report.figures:
        saved = {"conclusion": verdict.name.lower(), "reason": reason, **report.figures}
        (report.folder / "verdict.json").write_text(json.dumps(saved, indent=1))

    # Long evidence comes first, so that the verdict stays on the screen.
    headline, _, evidence = reason.strip().partition("\n")
    if evidence:
        print(f"{headline}\n{evidence}")
    print(
        *report.summary, f"{verdict.name}: {headline.removesuffix(':')}", *report.footer, sep="\n"
    )
    return verdict


def _run_and_classify(drill: Callable[[Report], None], report: Report) -> tuple[Verdict, str]:
    try:
        drill(report)
    except Violation as violation:
        return Verdict.FAILED, str(violation)
    # A `Failure` is an error that ends the run, not a violated guarantee.
    except (Failure, Undecided, OSError) as error:
        return Verdict.UNDECIDED, str(error)
    except SystemExit:
        return Verdict.UNDECIDED, report.interruption
    except Exception as error:  # noqa: BLE001 - Python's own exit code would mean that a guarantee was violated.
        return Verdict.UNDECIDED, f"{error!r}\n{traceback.format_exc()}"
    return Verdict.PASSED, "all checks succeeded."


def exit_code(
    run: Callable[[], int | None], error_label: str = "FAILED", error_code: int = Verdict.FAILED
) -> int:
    """Like `run_to_verdict`, for a script that prints its own results.

    `run` may return an exit code.
    """
    exit_on_signals()
    try:
        return run() or Verdict.PASSED
    except (Failure, Undecided, OSError) as error:
        print(f"{error_label}: {error}", file=sys.stderr)
        return error_code


def table(rows: list[list[str]]) -> str:
    """A Markdown table, with the first row as its heading."""
    separator = ["---"] * len(rows[0])
    return "\n".join(f"| {' | '.join(row)} |" for row in [rows[0], separator, *rows[1:]])
