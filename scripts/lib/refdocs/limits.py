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
        unit_bytes = 1 << shift
        if number >= unit_bytes and number % (unit_bytes // 2) == 0:
            return f"{number / unit_bytes:g} {unit}"
    return f"{number:,} bytes"


def format_time(milliseconds: int) -> str:
    for unit_ms, unit in ((3_600_000, "h"), (60_000, "min"), (1000, "s")):
        if milliseconds % unit_ms == 0:
            return f"{milliseconds // unit_ms} {unit}"
    return f"{milliseconds} ms"


FORMATTERS_BY_UNIT: dict[str, Callable[[int], str]] = {
    "count": format_count,
    "bytes": format_bytes,
    "kibibytes": lambda number: format_bytes(number << 10),
    "time": format_time,
}


def constant_formatter(unit: str) -> Callable[..., str]:
    """The template function that formats a constant in `unit`. Its `hint` is a part of the comment
    or path, which selects one of several constants with the same name.
    """

    def format_constant(crate: str, name: str, hint: str = "") -> str:
        found = rust.constant(crate, name, hint)
        return FORMATTERS_BY_UNIT[unit](found.source.evaluate_number(found.expression))

    return format_constant


def flag_default(command: str, flag: str, unit: str) -> str:
    """The default of a flag, from the page that is generated from clap's tree.

    A time without a unit is in milliseconds.
    """
    page = (rust.ROOT / "docs/reference/commands.md").read_text(encoding="utf-8")
    section = page.partition(f"# quorate {command}\n")[2].partition("\n#")[0]
    # Matches a table row such as | `--flag <N>` | … | `5s` |, and captures the default.
    rows = re.findall(rf"^\| `{flag} <.*? \| `(\d+)(s?)` \|", section, re.MULTILINE)

    number, seconds_suffix = rust.exactly_one(rows, f"a number as the default of {command} {flag}")
    return FORMATTERS_BY_UNIT[unit](int(number) * (1000 if seconds_suffix else 1))


def flag_maximum(crate: str, variable: str, unit: str) -> str:
    """The upper end of the `.range(…)` of the clap flag that has this environment variable."""
    source = rust.file_containing(crate, f'env = "{variable}"')
    found = re.search(rf'env = "{variable}"[^\]]*\.range\(\s*\w+\s*\.\.=(\w+),?\s*\)', source.text)
    if not found:
        raise UnexpectedSource(f"{source.path}: {variable} has no range")
    return FORMATTERS_BY_UNIT[unit](source.evaluate_number(found[1]))


# The functions that the placeholders of the pages' templates can call.
FUNCTIONS: dict[str, Callable[..., str]] = {
    "default": flag_default,
    "highest": flag_maximum,
    **{unit: constant_formatter(unit) for unit in FORMATTERS_BY_UNIT},
}
