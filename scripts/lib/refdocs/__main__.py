"""Fills the reference of limits with the constants in the sources, and runs `checks`.

    PYTHONPATH=scripts/lib python3 -m refdocs write    rewrites the pages
    PYTHONPATH=scripts/lib python3 -m refdocs check    fails if one is out of date

A template is Markdown with placeholders such as {{bytes kv-node MAX_ENTRY_BYTES}}. The first word
is a key in `limits.FUNCTIONS`, and the others are the arguments. The templates of errors, metrics
and etcd's flags are filled by src/reference.
"""

import difflib
import re
import shlex
import sys
from pathlib import Path

from refdocs import checks, limits
from refdocs.rust import ROOT, UnexpectedSource

TEMPLATES = Path(__file__).parent / "templates"
PAGES = ROOT / "docs/reference"


def render(name: str) -> str:
    template = TEMPLATES / f"{name}.in"
    source = template.relative_to(ROOT)

    def expand(placeholder: re.Match[str]) -> str:
        function, *arguments = shlex.split(placeholder[1])
        try:
            return limits.FUNCTIONS[function](*arguments)
        except UnexpectedSource as error:
            raise UnexpectedSource(f"{source}: {placeholder[0]}: {error}") from None

    notice = f"<!-- Generated from the code and {source} by scripts/reference. Do not edit. -->\n\n"
    return notice + re.sub(r"\{\{(.+?)\}\}", expand, template.read_text(encoding="utf-8"))


def render_pages() -> dict[str, str]:
    pages = {name: render(name) for name in ("input.md", "limits.md")}
    stored_pages = {page.name: page.read_text(encoding="utf-8") for page in PAGES.glob("*.md")}

    checks.check_flags(stored_pages | pages)
    checks.check_quoted_messages(TEMPLATES / "errors.md.in")
    checks.check_metrics_use_tables()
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
