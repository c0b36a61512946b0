"""What the command lines of scripts/bench-* have in common."""

import argparse
import os
import re
import sys
from collections.abc import Callable

from launcher.processes import ROOT, Failure, UsageError, exit_on_signals


class Parser(argparse.ArgumentParser):
    """Prints only the description as its help, so the description must explain the flags."""

    def __init__(self, description: str) -> None:
        super().__init__(description=description, allow_abbrev=False)

    def format_help(self) -> str:
        return self.description or ""


def int_at_least(lowest: int) -> Callable[[str], int]:
    def parse(text: str) -> int:
        if not text.isdecimal() or int(text) < lowest:
            raise argparse.ArgumentTypeError(f"{text!r} is no whole number of at least {lowest}")
        return int(text)

    return parse


def decimal_text(text: str) -> str:
    """Validates a decimal number, and returns its text unchanged for use in other commands."""
    if not re.fullmatch(r"[0-9]*\.?[0-9]+", text):
        raise argparse.ArgumentTypeError(f"{text!r} is no number")
    return text


def print_progress(text: str) -> None:
    sys.stderr.write(f"{text}\n")


def run_benchmark(benchmark: Callable[[argparse.Namespace], None], args: argparse.Namespace) -> int:
    """Runs a benchmark, reports its failure if it has one, and returns the exit code.

    Relative paths in flags and variables are resolved from the root of the repository.
    """
    os.chdir(ROOT)
    exit_on_signals()
    try:
        benchmark(args)
    except (Failure, OSError) as failure:
        print_progress(f"{os.path.basename(sys.argv[0])}: {failure}")
        return 2 if isinstance(failure, UsageError) else 1
    return 0
