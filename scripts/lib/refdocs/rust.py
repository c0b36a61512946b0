"""Reads constants and calls from Rust sources that rustfmt has formatted.

Most of them are private, so no program could ask for them. Everything is found by crate and name, so files can move. What is missing,
ambiguous or of an unexpected form raises Mismatch: nothing is guessed or left out.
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
TEST_ITEM = re.compile(r"^#\[cfg\(test\)\]\n(?:#.*\n)*(?:.*;\n|[\s\S]*?^\}\n)", re.MULTILINE)
OPERATORS: dict[type[ast.operator], Callable[[int, int], int]] = {
    ast.Add: operator.add,
    ast.Sub: operator.sub,
    ast.Mult: operator.mul,
    ast.Div: operator.floordiv,
    ast.LShift: operator.lshift,
}
T = TypeVar("T")


class Mismatch(Exception):
    """The sources are not as the reference expects."""


def only(found: Sequence[T], what: str) -> T:
    if len(found) != 1:
        raise Mismatch(f"expected {what} once, but found it {len(found)} times")
    return found[0]


@dataclass(frozen=True)
class Call:
    name: str
    arguments: list[str]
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
            if "//" not in self.text[self.text.rfind("\n", 0, found.start()) + 1 : found.start()]:
                yield Call(found[1], items(self.text, found.end()), found.start())

    def value(self, name: str) -> tuple["Source", str]:
        """The expression of a constant that this file names, and the file in which it is defined."""
        *modules, name = name.split("::")
        if not modules and (own := list(definitions([self], name))):
            return self, only(own, f"{name} in {self.path}").expression
        if modules == ["messages"]:
            modules = ["kv_proto", "messages"]
        is_foreign = modules and modules[0].startswith("kv_")
        crate = modules[0].replace("kv_", "crates/") if is_foreign else self.crate
        found = list(definitions(sources(crate), name))
        if len(found) > 1 and modules:
            found = [one for one in found if modules[-1] in re.split(r"[/.]", one.source.path)]
        definition = only(found, f"the constant {name} that {self.path} uses")
        return definition.source, definition.expression

    def string(self, expression: str) -> str:
        """The value of a literal or of a constant."""
        if re.fullmatch(STRING, expression):
            return re.sub(r"\\(\n\s*|[\"\\])", lambda escape: escape[1].strip(), expression[1:-1])
        if not is_constant(expression):
            raise Mismatch(f"{self.path}: expected a string, but found {expression}")
        source, value = self.value(expression)
        return source.string(value)

    def number(self, expression: str) -> int:
        """The value of arithmetic on integers and constants. A duration is in milliseconds."""

        def of_constant(name: re.Match[str]) -> str:
            source, value = self.value(name[0])
            return str(source.number(value))

        python = re.sub(r" as [iu]\w+", "", expression)
        python = python.replace("Duration::from_secs", "1000 * ").replace(
            "Duration::from_millis", ""
        )
        python = re.sub(r"\b(\w+::)*[A-Z][A-Z0-9_]*\b", of_constant, python)
        try:
            return evaluate(ast.parse(python, mode="eval").body)
        except (SyntaxError, KeyError):
            raise Mismatch(f"{self.path}: cannot evaluate {expression}") from None


@dataclass(frozen=True)
class Definition:
    source: Source
    comment: str
    expression: str


def evaluate(node: ast.expr) -> int:
    if isinstance(node, ast.Constant) and isinstance(node.value, int):
        return node.value
    if isinstance(node, ast.BinOp):
        return OPERATORS[type(node.op)](evaluate(node.left), evaluate(node.right))
    raise SyntaxError


def is_constant(expression: str) -> bool:
    return re.fullmatch(r"(\w+::)*[A-Z][A-Z0-9_]*", expression) is not None


def items(text: str, start: int) -> list[str]:
    """The items of the list that begins at `start`, after its opening bracket."""
    found, depth = [""], 0
    for token in (token[0] for token in TOKEN.finditer(text, start)):
        depth += (token in ("(", "[", "{")) - (token in (")", "]", "}"))
        if depth < 0:
            break
        if token == "," and depth == 0:
            found.append("")
        elif not token.startswith("//"):
            found[-1] += token
    return [item.strip() for item in found if item.strip()]


def inner(expression: str) -> list[str]:
    """The items of a tuple or an array, or the arguments of a call."""
    return items(expression, len(re.split(r"[(\[]", expression)[0]) + 1)


def unwrap_comment(comment: str) -> str:
    """The text of a doc comment on one line."""
    return " ".join(comment.replace("///", " ").split())


def definitions(files: Sequence[Source], name: str) -> Iterator[Definition]:
    pattern = re.compile(
        rf"^((?: *///.*\n)*) *(?:pub\S* )?const {name}: [^=]+=\s*((?:{STRING}|[^;\"])+);",
        re.MULTILINE,
    )
    for source in files:
        if f"const {name}:" in source.text:
            yield from (
                Definition(source, unwrap_comment(found[1]), found[2])
                for found in pattern.finditer(source.text)
            )


def constant(crate: str, name: str, hint: str = "") -> Definition:
    """A constant of a crate. If several have this name, `hint` is a part of the comment or the path of the right one."""
    found = [
        one for one in definitions(sources(crate), name) if hint in one.comment + one.source.path
    ]
    return only(found, f"the constant {name} in {crate}")


def containing(crate: str, text: str) -> Source:
    return only(
        [source for source in sources(crate) if text in source.text],
        f"a file with `{text}` in {crate}",
    )


@cache
def sources(crate: str) -> list[Source]:
    """The files of the crate in a folder."""
    folder = ROOT / crate / "src"
    return [
        Source(
            crate, str(file.relative_to(ROOT)), TEST_ITEM.sub("", file.read_text(encoding="utf-8"))
        )
        for file in sorted(folder.rglob("*.rs"))
        if not re.search(r"(tests|fuzz)(\.rs$|/)", str(file.relative_to(folder)))
    ]
