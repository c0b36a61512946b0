"""Fills the templates of the reference with what the sources say.

    PYTHONPATH=scripts/lib python3 -m refdocs write    rewrites the pages
    PYTHONPATH=scripts/lib python3 -m refdocs check    fails if one is out of date

A template is Markdown with placeholders such as {{bytes kv-node MAX_ENTRY_BYTES}}. The first word
is a key in the function table of the page's module, and the others are the arguments.
"""

import difflib
import re
import shlex
import sys
from collections.abc import Callable, Mapping
from pathlib import Path

from refdocs import errors, etcd_flags, limits, metrics
from refdocs.rust import ROOT, UnexpectedSource

TEMPLATES = Path(__file__).parent / "templates"
PAGES = ROOT / "docs/reference"


def render(name: str, functions: Mapping[str, Callable[..., str]]) -> str:
    template = TEMPLATES / f"{name}.in"
    source = template.relative_to(ROOT)

    def expand(placeholder: re.Match[str]) -> str:
        function, *arguments = shlex.split(placeholder[1])
        try:
            return functions[function](*arguments)
        except UnexpectedSource as error:
            raise UnexpectedSource(f"{source}: {placeholder[0]}: {error}") from None

    notice = f"<!-- Generated from the code and {source} by scripts/reference. Do not edit. -->\n\n"
    return notice + re.sub(r"\{\{(.+?)\}\}", expand, template.read_text(encoding="utf-8"))


def check_flags(pages: Mapping[str, str]) -> None:
    """Remedies and limits are written by hand, and must not name a flag that does not exist."""
    flag_pattern = re.compile(r"\B--[a-z][a-z0-9-]*")
    existing_flags = set(flag_pattern.findall((PAGES / "commands.md").read_text(encoding="utf-8")))
    for name in ("errors.md", "limits.md", "metrics.md"):
        if unknown := set(flag_pattern.findall(pages[name])) - existing_flags:
            raise UnexpectedSource(
                f"{name} names flags that do not exist: {', '.join(sorted(unknown))}"
            )


def render_pages() -> dict[str, str]:
    catalog = errors.ErrorCatalog()
    pages = {
        "errors.md": render("errors.md", catalog.functions()),
        "etcd-flags.md": render("etcd-flags.md", etcd_flags.FUNCTIONS),
        "input.md": render("input.md", limits.FUNCTIONS),
        "limits.md": render("limits.md", limits.FUNCTIONS),
        "metrics.md": render("metrics.md", metrics.FUNCTIONS),
    }

    catalog.check_all_listed()
    check_flags(pages)
    return pages


def check_page_is_current(name: str, expected: str) -> bool:
    actual = (PAGES / name).read_text(encoding="utf-8")
    if actual != expected:
        sys.stderr.writelines(
            difflib.unified_diff(
                actual.splitlines(keepends=True),
                expected.splitlines(keepends=True),
                name,
                name,
                n=0,
            )
        )
        print(f"docs/reference/{name} is out of date: run scripts/reference", file=sys.stderr)
    return actual == expected


def main() -> int | str:
    """Returns the exit code, or an error message, which `sys.exit` prints."""
    if sys.argv[1:] not in (["write"], ["check"]):
        return __doc__

    try:
        expected = render_pages()
    except UnexpectedSource as error:
        return f"reference: {error}"

    if sys.argv[1] == "check":
        stale = [name for name, text in expected.items() if not check_page_is_current(name, text)]
        return 1 if stale else 0

    for name, text in expected.items():
        (PAGES / name).write_text(text, encoding="utf-8")
    return 0


if __name__ == "__main__":
    sys.exit(main())
