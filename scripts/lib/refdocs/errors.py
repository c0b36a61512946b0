"""The errors of nodes, the balancer and the command line.

The template adds the remedies, and must list every error. The outcome of an error says whether the
request may have been executed. In the Rust sources, an `ErrorInfo` describes one error.
"""

import re
from collections.abc import Callable, Iterator
from functools import partial
from http import HTTPStatus

from refdocs import markdown, rust
from refdocs.rust import BODY_START, Source, UnexpectedSource

# The identifier of an error, as a string literal in snake case.
ERROR_NAME = r'"[a-z]+(?:_[a-z]+)*"'
OUTCOMES = {"ExecutionStatus::NotExecuted": "not executed", "ExecutionStatus::Unknown": "unknown"}
# The arguments of an error's placeholder, and the cells that it stands for.
Entry = tuple[str, list[str]]


def http_status(expression: str) -> str:
    # The crate `http` and Python have different names for status 413.
    name = expression.split("::")[-1].replace("PAYLOAD_TOO_LARGE", "REQUEST_ENTITY_TOO_LARGE")
    if name not in HTTPStatus.__members__:
        raise UnexpectedSource(f"expected an HTTP status, but found {expression}")
    return str(HTTPStatus[name].value)


def grpc_code(expression: str) -> str:
    if not expression.startswith("Code::"):
        raise UnexpectedSource(f"expected a gRPC code, but found {expression}")
    return expression.removeprefix("Code::")


def variable_value(function: str, name: str) -> str:
    """The expression that a function assigns to a local variable."""
    return rust.exactly_one(rust.assigned_values(function, name), f"the variable {name}")


def unknown_outcome_statuses(crate: str) -> list[str]:
    """The gRPC code and the HTTP status of all errors with an unknown outcome."""
    signature = "const fn outcome_unknown("
    text = rust.file_containing(crate, signature).text
    function = text.partition(signature)[2].partition("\n}")[0]
    return [variable_value(function, "code"), variable_value(function, "http")]


def expand_closure(source: Source, call: rust.Call) -> list[str] | None:
    """The arguments that reach `not_executed`, if this is a call of a closure that wraps it."""
    # `BODY_START` matches the brace that rustfmt may put before the body of a closure or an arm.
    pattern = rf"let {call.name} =\s*\|([^|]*)\|{BODY_START}not_executed\("
    closures = list(re.finditer(pattern, source.text[: call.position]))
    if not closures:
        return None

    closure = closures[-1]
    # Substitutes the call's arguments for the closure's parameters.
    bindings = dict(zip(rust.list_items_at(closure[1], start=0), call.arguments))
    arguments = rust.list_items_at(source.text, closure.end())
    return [bindings.get(argument, argument) for argument in arguments]


def node_error_rows(source: Source) -> Iterator[list[str]]:
    """The code, status, name, message and outcome of each error that a file defines."""
    for call in source.calls(r"[a-z_]+"):
        # The helpers that define an error take its name and its message as their last two
        # arguments.
        if len(call.arguments) < 2 or not re.fullmatch(ERROR_NAME, call.arguments[-2]):
            continue
        if call.name == "not_executed":
            yield [*call.arguments, "not executed"]
        elif call.name == "outcome_unknown":
            yield [*unknown_outcome_statuses(source.crate), *call.arguments, "unknown"]
        elif arguments := expand_closure(source, call):
            yield [*arguments, "not executed"]

    # Other errors are written as struct literals.
    for literal in re.finditer(r"=\s+ErrorInfo \{", source.text):
        items = rust.list_items_at(source.text, literal.end())
        fields = dict(re.split(r":\s+", item, maxsplit=1) for item in items)
        outcome = OUTCOMES[fields["executed"]]
        yield [fields["code"], fields["http"], fields["name"], fields["message"], outcome]


def check_all_parsed(source: Source, rows: list[list[str]]) -> None:
    """Fails if an error is defined in an unexpected way, which would otherwise go unnoticed."""
    # Anything that looks like a name and is followed by another argument or field.
    names = set(re.findall(rf"(?<![\\\w])({ERROR_NAME}),(?!\s*[)\]])", source.text))
    # "unknown" is an outcome.
    unparsed = names - {name for _code, _http, name, *_ in rows} - {'"unknown"'}
    if unparsed:
        raise UnexpectedSource(
            f"{source.path}: cannot read the errors {', '.join(sorted(unparsed))}"
        )


def node_errors() -> Iterator[Entry]:
    for source in rust.sources("kv-node"):
        if "/api/errors" not in source.path:
            continue
        rows = list(node_error_rows(source))
        check_all_parsed(source, rows)

        for code, http, name, message, outcome in rows:
            name = source.evaluate_string(name)
            label = f"`{name}`<br>{markdown.escape(source.evaluate_string(message))}".removesuffix(
                "<br>"
            )
            # The REST API does not return the errors of gRPC's transport.
            statuses = [] if source.path.endswith("/transport.rs") else [http_status(http)]
            # The same name can occur with both outcomes.
            placeholder_key = f"{name} unknown" if outcome == "unknown" else name
            yield placeholder_key, [label, grpc_code(code), *statuses, outcome]


def rest_errors() -> Iterator[Entry]:
    for source in rust.sources("kv-node"):
        for call in source.calls("Problem::new|Problem::bad_request"):
            if call.name == "Problem::new":
                http, name = call.arguments[:2]
            else:
                http, name = "BAD_REQUEST", call.arguments[0]

            # The name is a variable. Either the function assigns it, or it is passed through in the
            # file that defines `Problem`, where the call defines no error.
            if name == "name":
                function = source.text[source.text.rindex("fn ", 0, call.position) : call.position]
                if "let name =" in function:
                    name = variable_value(function, "name")
                    http = variable_value(function, "status")
                elif "struct Problem " in source.text:
                    continue

            name = source.evaluate_string(name)
            yield name, [f"`{name}`", http_status(http)]


def balancer_error_name(source: Source, variant: str, kind: str | None) -> str:
    """The identifier in the first match arm that covers an error of the balancer. `kind` is the
    kind of backend, or None if the error is the same for all kinds.
    """
    # Matches `ProxyError::A | ProxyError::B if kind == Kind::C => "name"`. The guard is optional.
    arm = (
        rf"(ProxyError::[\w:|\s]+?)(?:\s+if kind\s+== Kind::(\w+))?\s+=>{BODY_START}({ERROR_NAME})"
    )
    for variants, guard_kind, name in re.findall(arm, source.text):
        if f"ProxyError::{variant}" in variants.split() and guard_kind in ("", kind):
            return source.evaluate_string(name)
    raise UnexpectedSource(f"{source.path}: cannot read the identifier of ProxyError::{variant}")


def balancer_errors() -> Iterator[Entry]:
    source = rust.file_containing("loadbalancer", "enum ProxyError ")
    # Matches the start of an arm such as `(ProxyError::A, Kind::B) =>`. The kind may be `_`.
    pattern = rf"\(\s*ProxyError::(\w+),\s+(?:Kind::(\w+)|_),?\s*\)\s+=>{BODY_START}row\("
    arms = list(re.finditer(pattern, source.text))
    if len(arms) != len(re.findall(r"\(\s*ProxyError::[^;{}]*?=>", source.text)):
        raise UnexpectedSource(f"{source.path}: cannot read all arms for ProxyError")

    for arm in arms:
        http, code, outcome, message = rust.list_items_at(source.text, arm.end())
        variant, kind = arm.groups()
        name = balancer_error_name(source, variant, kind)
        label = f"`{name}`<br>{markdown.escape(source.evaluate_string(message))}"
        outcome = source.evaluate_string(outcome).replace("_", " ")
        placeholder_key = " ".join(filter(None, [variant, kind]))
        yield placeholder_key, [label, grpc_code(code), http_status(http), outcome]


def exit_codes() -> Iterator[Entry]:
    source = rust.file_containing("kv-client/cli", "pub enum Exit ")
    for variant, code in re.findall(rf"Exit::(\w+) =>{BODY_START}(\d+)\s*[,}}]", source.text):
        # The doc comment of each variant has the form `/// CODE: meaning`.
        comments = re.findall(rf"/// {code}: (.*\n(?: *///.*\n)*) *{variant},", source.text)
        meaning = rust.unwrap_comment(rust.exactly_one(comments, f"the comment of Exit::{variant}"))
        yield variant, [code, markdown.escape(meaning[0].upper() + meaning[1:])]


def quote_message(crate: str, message: str) -> str:
    """Escapes a message that is in no table of errors. Fails if the crate no longer has it."""
    if not any(message in source.text for source in rust.sources(crate)):
        raise UnexpectedSource(f"{crate} no longer has this message")
    return markdown.escape(message)


class ErrorCatalog:
    """All errors, and which of them the page has listed."""

    def __init__(self) -> None:
        self.cells: dict[str, list[str]] = {}
        self.tables = {
            "node": node_errors,
            "rest": rest_errors,
            "balancer": balancer_errors,
            "exit": exit_codes,
        }

        for table, entries in self.tables.items():
            for name, cells in entries():
                if self.cells.setdefault(f"{table} {name}", cells) != cells:
                    raise UnexpectedSource(f"two different errors are called {table} {name}")
        self.unlisted = set(self.cells)

    def functions(self) -> dict[str, Callable[..., str]]:
        return {
            "quote": quote_message,
            **{table: partial(self.render_and_mark_listed, table) for table in self.tables},
        }

    def render_and_mark_listed(self, *words: str) -> str:
        """The table cells of the error that a placeholder names. Marks the error as listed."""
        name = " ".join(words)
        if name not in self.cells:
            raise UnexpectedSource("there is no such error")
        self.unlisted.discard(name)
        return " | ".join(self.cells[name])

    def check_all_listed(self) -> None:
        if self.unlisted:
            missing = "\n".join(f"| {{{{{name}}}}} | REMEDY |" for name in sorted(self.unlisted))
            raise UnexpectedSource(
                f"add these errors to scripts/lib/refdocs/templates/errors.md.in:\n{missing}"
            )
