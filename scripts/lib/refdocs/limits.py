"""The values of limits: constants, and the defaults of flags."""

import re
from collections.abc import Callable

from refdocs import rust
from refdocs.rust import UnexpectedSource


def format_count(number: int) -> str:
    return f"{number:,}"


def format_bytes(number: int) -> str:
    """Uses the largest unit in which the size is a multiple of 0.5, so that nothing is rounded."""
    for shift, unit in ((30, "GiB"), (20, "MiB"), (10, "KiB")):
        if number >= 1 << shift and number % (1 << (shift - 1)) == 0:
            return f"{number / (1 << shift):g} {unit}"
    return f"{number:,} bytes"


def format_time(milliseconds: int) -> str:
    for length, unit in ((3_600_000, "h"), (60_000, "min"), (1000, "s")):
        if milliseconds % length == 0:
            return f"{milliseconds // length} {unit}"
    return f"{milliseconds} ms"


UNITS: dict[str, Callable[[int], str]] = {
    "count": format_count,
    "bytes": format_bytes,
    "kibibytes": lambda number: format_bytes(number << 10),
    "time": format_time,
}


def constant_formatter(unit: str) -> Callable[..., str]:
    """The template function that formats a constant in `unit`. Its `hint` is a part of the comment
    or path, which selects one of several constants with the same name.
    """

    def value(crate: str, name: str, hint: str = "") -> str:
        found = rust.constant(crate, name, hint)
        return UNITS[unit](found.source.evaluate_number(found.expression))

    return value


def flag_default(command: str, flag: str, unit: str) -> str:
    """The default of a flag, from the page that is generated from clap's tree.

    A time without a unit is in milliseconds.
    """
    page = (rust.ROOT / "docs/reference/commands.md").read_text(encoding="utf-8")
    section = page.partition(f"# quorate {command}\n")[2].partition("\n#")[0]
    rows = re.findall(rf"^\| `{flag} <.*? \| `(\d+)(s?)` \|", section, re.MULTILINE)

    number, seconds = rust.exactly_one(rows, f"a number as the default of {command} {flag}")
    return UNITS[unit](int(number) * (1000 if seconds else 1))


def flag_maximum(crate: str, variable: str, unit: str) -> str:
    """The highest value that the flag with this variable accepts."""
    source = rust.file_containing(crate, f'env = "{variable}"')
    found = re.search(rf'env = "{variable}"[^\]]*\.range\(\s*\w+\s*\.\.=(\w+),?\s*\)', source.text)
    if not found:
        raise UnexpectedSource(f"{source.path}: {variable} has no range")
    return UNITS[unit](source.evaluate_number(found[1]))


# The functions that the placeholders of the pages' templates can call.
FUNCTIONS: dict[str, Callable[..., str]] = {
    "default": flag_default,
    "highest": flag_maximum,
    **{unit: constant_formatter(unit) for unit in UNITS},
}
