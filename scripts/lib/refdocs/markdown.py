"""Turns texts from the code into Markdown."""

import re
from collections.abc import Iterable


def escape(plain: str) -> str:
    """Puts flags and environment variables in backticks, and escapes other Markdown syntax."""

    def quote_or_escape(part: re.Match[str]) -> str:
        return f"`{part['code'].strip('`')}`" if part["code"] else f"\\{part[0]}"

    return re.sub(
        r"(?P<code>`[^`]*`|\B--[a-z][a-z0-9-]*|\b[A-Z]+(_[A-Z]+)+\b)|[\\*<\[\]|]",
        quote_or_escape,
        plain,
    )


def code_spans(words: Iterable[str], separator: str = ", ") -> str:
    return separator.join(f"`{word}`" for word in words)


def table(headings: list[str], rows: Iterable[list[str]]) -> str:
    return "\n".join(
        f"| {' | '.join(cells)} |" for cells in [headings, ["---"] * len(headings), *rows]
    )
