"""Reads constants and calls from Rust sources that rustfmt has formatted.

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
# Strings, characters and comments are single tokens, because they can contain brackets.
TOKEN = re.compile(rf"{STRING}|'(?:[^'\\]|\\.)'|//.*|[\s\S]")
# rustfmt puts the body of a match arm or a closure into a block if it does not fit on the line.
BODY_START = r"\s*(?:\{\s*)?"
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
class Call:
    name: str
    arguments: list[str]
    # The offset of the call in the text of its file.
    position: int


@dataclass(frozen=True)
class Source:
    """A file without its tests."""

    crate: str
    path: str
    text: str

    def calls(self, name: str) -> Iterator[Call]:
        """The calls of the functions and macros that match a regular expression."""
        for found in re.finditer(rf"(?<![\w.])(?<!fn )({name})\(", self.text):
            # Skip calls in comments.
            line_start = self.text.rfind("\n", 0, found.start()) + 1
            if "//" not in self.text[line_start : found.start()]:
                yield Call(found[1], list_items_at(self.text, found.end()), found.start())

    def resolve(self, name: str) -> tuple["Source", str]:
        """Returns the defining file and the expression of a constant that this file uses."""
        *modules, name = name.split("::")
        if not modules and (local := list(definitions([self], name))):
            return self, exactly_one(local, f"{name} in {self.path}").expression

        # The sources import this module from `kv_proto`.
        if modules == ["messages"]:
            modules = ["kv_proto", "messages"]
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

    def evaluate_string(self, expression: str) -> str:
        """The value of a literal or of a constant."""
        if re.fullmatch(STRING, expression):
            # Remove line continuations, and unescape quotes and backslashes.
            return re.sub(r"\\(\n\s*|[\"\\])", lambda escape: escape[1].strip(), expression[1:-1])
        if not is_constant(expression):
            raise UnexpectedSource(f"{self.path}: expected a string, but found {expression}")
        source, value = self.resolve(expression)
        return source.evaluate_string(value)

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


def is_constant(expression: str) -> bool:
    return re.fullmatch(r"(\w+::)*[A-Z][A-Z0-9_]*", expression) is not None


def list_items_at(text: str, start: int) -> list[str]:
    """The items of the list that begins at `start`, after its opening bracket."""
    items, depth = [""], 0
    for token in (token[0] for token in TOKEN.finditer(text, start)):
        if token in ("(", "[", "{"):
            depth += 1
        elif token in (")", "]", "}"):
            depth -= 1
        if depth < 0:
            break
        if token == "," and depth == 0:
            items.append("")
        elif not token.startswith("//"):
            items[-1] += token

    return [item.strip() for item in items if item.strip()]


def list_items(expression: str) -> list[str]:
    """The items of a tuple or an array, or the arguments of a call."""
    before_bracket = re.split(r"[(\[]", expression)[0]
    return list_items_at(expression, start=len(before_bracket) + 1)


def assigned_values(text: str, variable: str) -> list[str]:
    """The expressions of all `let` statements for a variable, in order."""
    return re.findall(rf'let {variable} =\s*((?:{STRING}|[^;"])+);', text)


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
