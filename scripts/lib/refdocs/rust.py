"""Reads constants from Rust sources that rustfmt has formatted.

Most of them are private, so a Rust program could not import them. Everything is found by crate and
name, so files can move, and it does not matter where lines wrap. Anything that is missing,
ambiguous or of an unexpected form raises UnexpectedSource.
"""

import ast
import operator
import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import TypeVar

ROOT = Path(__file__).resolve().parents[3]
STRING = r'"(?:[^"\\]|\\[\s\S])*"'
# A top-level item with `#[cfg(test)]`, which ends with a semicolon or an unindented brace.
TEST_ITEM = re.compile(r"^#\[cfg\(test\)\]\n(?:#.*\n)*(?:.*;\n|[\s\S]*?^\}\n)", re.MULTILINE)
OPERATORS: dict[type[ast.operator], Callable[[int, int], int]] = {
    ast.Add: operator.add,
    ast.Sub: operator.sub,
    ast.Mult: operator.mul,
    ast.Div: operator.floordiv,
    ast.LShift: operator.lshift,
}
T = TypeVar("T")


class UnexpectedSource(Exception):
    """The sources are not as the reference expects."""


def exactly_one(found: Sequence[T], what: str) -> T:
    if len(found) != 1:
        raise UnexpectedSource(f"expected {what} once, but found it {len(found)} times")
    return found[0]


@dataclass(frozen=True)
class Source:
    """A file without its tests."""

    crate: str
    path: str
    text: str

    def resolve(self, name: str) -> tuple["Source", str]:
        """Returns the defining file and the expression of a constant that this file uses."""
        *modules, name = name.split("::")
        if not modules and (local := list(definitions([self], name))):
            return self, exactly_one(local, f"{name} in {self.path}").expression

        is_in_other_crate = modules and modules[0].startswith("kv_")
        crate = modules[0].replace("kv_", "crates/") if is_in_other_crate else self.crate

        found = list(definitions(sources(crate), name))
        # If the crate has several constants of this name, the module selects the file.
        if len(found) > 1 and modules:
            found = [
                candidate
                for candidate in found
                if modules[-1] in re.split(r"[/.]", candidate.source.path)
            ]
        definition = exactly_one(found, f"the constant {name} that {self.path} uses")
        return definition.source, definition.expression

    def evaluate_number(self, expression: str) -> int:
        """The value of arithmetic on integers and constants. A duration is in milliseconds."""

        def constant_value(name: re.Match[str]) -> str:
            source, value = self.resolve(name[0])
            return str(source.evaluate_number(value))

        # Translate the expression to Python, without casts and trailing commas.
        python = " ".join(expression.split())
        python = re.sub(r" as [iu]\w+|,(?= ?\))", "", python)
        python = python.replace("Duration::from_secs", "1000 * ")
        python = python.replace("Duration::from_millis", "")
        python = re.sub(r"\b(\w+::)*[A-Z][A-Z0-9_]*\b", constant_value, python)

        try:
            return evaluate_arithmetic(ast.parse(python, mode="eval").body)
        except (SyntaxError, KeyError):
            raise UnexpectedSource(f"{self.path}: cannot evaluate {expression}") from None


@dataclass(frozen=True)
class Definition:
    source: Source
    comment: str
    expression: str


def evaluate_arithmetic(node: ast.expr) -> int:
    if isinstance(node, ast.Constant) and isinstance(node.value, int):
        return node.value
    if isinstance(node, ast.BinOp):
        return OPERATORS[type(node.op)](
            evaluate_arithmetic(node.left), evaluate_arithmetic(node.right)
        )
    raise SyntaxError


def unwrap_comment(comment: str) -> str:
    """The text of a doc comment on one line."""
    return " ".join(comment.replace("///", " ").split())


def definitions(files: Sequence[Source], name: str) -> Iterator[Definition]:
    """The definitions of the constant `name`, each with its doc comment."""
    pattern = re.compile(
        rf"^((?: *///.*\n)*) *(?:pub\S* )?const {name}:[^=]+=\s*((?:{STRING}|[^;\"])+);",
        re.MULTILINE,
    )

    for source in files:
        if f"const {name}:" in source.text:
            yield from (
                Definition(source, unwrap_comment(found[1]), found[2])
                for found in pattern.finditer(source.text)
            )


def constant(crate: str, name: str, hint: str = "") -> Definition:
    """A constant of a crate. If the name is ambiguous, its comment or path must contain `hint`."""
    found = [
        candidate
        for candidate in definitions(sources(crate), name)
        if hint in candidate.comment + candidate.source.path
    ]
    return exactly_one(found, f"the constant {name} in {crate}")


def file_containing(crate: str, text: str) -> Source:
    return exactly_one(
        [source for source in sources(crate) if text in source.text],
        f"a file with `{text}` in {crate}",
    )


@cache
def sources(crate: str) -> list[Source]:
    """The source files of a crate, without tests. `crate` is its folder, relative to `ROOT`."""
    folder = ROOT / crate / "src"
    return [
        Source(
            crate, str(file.relative_to(ROOT)), TEST_ITEM.sub("", file.read_text(encoding="utf-8"))
        )
        for file in sorted(folder.rglob("*.rs"))
        if not re.search(r"(tests|fuzz)(\.rs$|/)", str(file.relative_to(folder)))
    ]
