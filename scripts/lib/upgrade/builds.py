"""The command line that both drills share, and the two builds that it selects."""

import argparse
from dataclasses import dataclass
from pathlib import Path

from chart_trial.images import EARLIER_RELEASE
from launcher import arguments, binaries
from launcher.processes import output_of


@dataclass(frozen=True)
class Build:
    program: Path
    release: str


def parse_arguments(description: str) -> argparse.Namespace:
    parser = arguments.parser(description)
    parser.add_argument(
        "--out",
        type=Path,
        metavar="DIR",
        help="for logs and the verdict (default: below ./quorate-chaos)",
    )
    return parser.parse_args()


def find_builds() -> tuple[Build, Build]:
    """The builds of the earlier release and of this tree."""
    _, earlier_program = binaries.baseline_build(EARLIER_RELEASE)
    earlier = _describe(earlier_program)
    current = _describe(binaries.quorate_for_chaos())
    print(
        f"from {earlier.release} ({earlier.program}) to {current.release} ({current.program})",
        flush=True,
    )
    return earlier, current


def _describe(program: Path) -> Build:
    # The output is "quorate 0.1.4", which a commit may follow.
    return Build(program, output_of([program, "--version"]).split()[1])
