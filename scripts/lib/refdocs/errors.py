"""The errors of nodes, the balancer and the command line. The template adds the remedies, and must list every error."""

import re
from collections.abc import Callable, Iterator
from functools import partial
from http import HTTPStatus

from refdocs import markdown, rust
from refdocs.rust import Mismatch, Source

NAME = r'"[a-z]+(?:_[a-z]+)*"'
# The arguments of an error's placeholder, and the cells that it stands for.
Entry = tuple[str, list[str]]


def status(expression: str) -> str:
    name = expression.split("::")[-1].replace("PAYLOAD_TOO_LARGE", "REQUEST_ENTITY_TOO_LARGE")
    if name not in HTTPStatus.__members__:
        raise Mismatch(f"expected an HTTP status, but found {expression}")
    return str(HTTPStatus[name].value)


def grpc_code(expression: str) -> str:
    if not expression.startswith("Code::"):
        raise Mismatch(f"expected a gRPC code, but found {expression}")
    return expression.removeprefix("Code::")


def variable(function: str, name: str) -> str:
    """The expression that a function assigns to a local variable."""
    return str(rust.only(re.findall(rf"let {name} = (.*);", function), f"the variable {name}"))


def rows(source: Source) -> Iterator[list[str]]:
    """The code, status, name, message and outcome of each `Row` in a file of the node's table of errors."""
    for call in source.calls(r"[a-z_]+"):
        if len(call.arguments) < 2 or not re.fullmatch(NAME, call.arguments[-2]):
            continue
        if call.name == "row":
            yield [*call.arguments, "not executed"]
        elif call.name == "unknown":
            shared = rust.containing(source.crate, "const fn unknown(").text.partition(
                "const fn unknown("
            )[2]
            yield [
                *(variable(shared.partition("\n}")[0], name) for name in ("code", "http")),
                *call.arguments,
                "unknown",
            ]
        elif closures := re.findall(
            rf"let {call.name} = \|(.*)\| (row\(.*)", source.text[: call.position]
        ):
            parameters, body = closures[-1]
            given = dict(zip(parameters.split(", "), call.arguments))
            yield [
                *(given.get(argument, argument) for argument in rust.inner(body)),
                "not executed",
            ]
    for literal in re.finditer(r"= Row \{", source.text):
        fields = dict(field.split(": ", 1) for field in rust.items(source.text, literal.end()))
        outcome = {"Executed::No": "not executed", "Executed::Unknown": "unknown"}[
            fields["executed"]
        ]
        yield [fields["code"], fields["http"], fields["name"], fields["message"], outcome]


def of_node() -> Iterator[Entry]:
    for source in rust.sources("kv-node"):
        if "/api/errors" not in source.path:
            continue
        found = list(rows(source))
        # Any other way to make a row would go unnoticed. "unknown" is an outcome.
        if (
            unread := set(re.findall(rf"(?<![\\\w])({NAME}),", source.text))
            - {row[2] for row in found}
            - {'"unknown"'}
        ):
            raise Mismatch(f"{source.path}: cannot read the errors {', '.join(sorted(unread))}")
        for code, http, name, message, outcome in found:
            name = source.string(name)
            texts = f"`{name}`<br>{markdown.text(source.string(message))}".removesuffix("<br>")
            # The REST API does not return the errors of gRPC's transport.
            statuses = [] if source.path.endswith("/transport.rs") else [status(http)]
            yield (
                name + (" unknown" if outcome == "unknown" else ""),
                [texts, grpc_code(code), *statuses, outcome],
            )


def of_rest_api() -> Iterator[Entry]:
    for source in rust.sources("kv-node"):
        for call in source.calls("Problem::new|Problem::bad_request"):
            arguments = ["BAD_REQUEST"] * (call.name != "Problem::new") + call.arguments
            http, name = arguments[:2]
            if name == "name":
                function = source.text[source.text.rindex("fn ", 0, call.position) : call.position]
                if "let name = " in function:
                    name = variable(function, "name")
                    http = variable(function, "status")
                elif "struct Problem " in source.text:
                    continue
            name = source.string(name)
            yield name, [f"`{name}`", status(http)]


def balancer_name(source: Source, variant: str, kind: str | None) -> str:
    """The identifier in the first match arm that covers an error of the balancer."""
    for variants, guard, name in re.findall(
        rf"(ProxyError::[\w:| ]+?)(?: if kind == Kind::(\w+))? => ({NAME})", source.text
    ):
        if f"ProxyError::{variant}" in variants.split(" | ") and guard in ("", kind):
            return source.string(name)
    raise Mismatch(f"{source.path}: cannot read the identifier of ProxyError::{variant}")


def of_balancer() -> Iterator[Entry]:
    source = rust.containing("loadbalancer", "enum ProxyError ")
    arms = list(
        re.finditer(r"\(ProxyError::(\w+), (?:Kind::(\w+)|_)\) =>\s*\{?\s*row\(", source.text)
    )
    if len(arms) != len(re.findall(r"\(ProxyError::\w+.*=>", source.text)):
        raise Mismatch(f"{source.path}: cannot read all arms for ProxyError")
    for arm in arms:
        http, code, outcome, message = rust.items(source.text, arm.end())
        texts = (
            f"`{balancer_name(source, arm[1], arm[2])}`<br>{markdown.text(source.string(message))}"
        )
        cells = [texts, grpc_code(code), status(http), source.string(outcome).replace("_", " ")]
        yield " ".join(filter(None, arm.groups())), cells


def of_command_line() -> Iterator[Entry]:
    source = rust.containing("kv-client/cli", "pub enum Exit ")
    for variant, code in re.findall(r"Exit::(\w+) => (\d+),", source.text):
        meaning = rust.only(
            re.findall(rf"/// {code}: (.*)\n *{variant},", source.text),
            f"the comment of Exit::{variant}",
        )
        yield variant, [code, markdown.text(meaning[0].upper() + meaning[1:])]


def quote(crate: str, message: str) -> str:
    """A message that is in no table, if the crate still has it."""
    if not any(message in source.text for source in rust.sources(crate)):
        raise Mismatch(f"{crate} no longer has this message")
    return markdown.text(message)


class Errors:
    """All errors, and which of them the page has listed."""

    def __init__(self) -> None:
        self.cells: dict[str, list[str]] = {}
        self.tables = {
            "node": of_node,
            "rest": of_rest_api,
            "balancer": of_balancer,
            "exit": of_command_line,
        }
        for table, entries in self.tables.items():
            for name, cells in entries():
                if self.cells.setdefault(f"{table} {name}", cells) != cells:
                    raise Mismatch(f"two different errors are called {table} {name}")
        self.unlisted = set(self.cells)

    def functions(self) -> dict[str, Callable[..., str]]:
        return {"quote": quote, **{table: partial(self.row, table) for table in self.tables}}

    def row(self, *words: str) -> str:
        name = " ".join(words)
        if name not in self.cells:
            raise Mismatch("there is no such error")
        self.unlisted.discard(name)
        return " | ".join(self.cells[name])

    def check_all_listed(self) -> None:
        if self.unlisted:
            missing = "\n".join(f"| {{{{{name}}}}} | REMEDY |" for name in sorted(self.unlisted))
            raise Mismatch(
                f"add these errors to scripts/lib/refdocs/templates/errors.md.in:\n{missing}"
            )
