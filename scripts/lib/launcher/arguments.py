"""Argument parsing that is shared by the drills, which are the scripts that inject faults."""

import argparse
from collections.abc import Callable, Collection
from pathlib import Path
from random import Random


def parser(description: str | None, epilog: str | None = None) -> argparse.ArgumentParser:
    return argparse.ArgumentParser(
        description=description, epilog=epilog, formatter_class=argparse.RawDescriptionHelpFormatter
    )


def parse_with_seed(parser: argparse.ArgumentParser) -> argparse.Namespace:
    """Adds --seed and --out to `parser`, which must define --rounds, and parses the arguments."""
    parser.add_argument(
        "--seed",
        type=int,
        default=Random().getrandbits(32),
        metavar="N",
        help="repeats the choices of a run",
    )
    parser.add_argument(
        "--out",
        type=Path,
        metavar="DIR",
        help="for logs, verdict and evidence (default: below ./quorate-chaos)",
    )

    args = parser.parse_args()
    if args.rounds < 1:
        parser.error("--rounds must be at least 1")
    return args


def one_of(choices: Collection[str]) -> Callable[[str], str]:
    def parse(name: str) -> str:
        if name not in choices:
            raise argparse.ArgumentTypeError(f"{name!r} is none of {', '.join(choices)}")
        return name

    return parse


def list_of(choices: Collection[str], keeps_repeats: bool = False) -> Callable[[str], list[str]]:
    """Parses a comma-separated list."""

    def parse(text: str) -> list[str]:
        names = [one_of(choices)(name.strip()) for name in text.split(",")]
        return names if keeps_repeats else list(dict.fromkeys(names))

    return parse
