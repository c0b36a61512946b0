"""The flags that a node accepts only because etcd has them."""

from collections.abc import Callable

from refdocs import markdown, rust


def table(treatment: str) -> str:
    """The flags that are `NoEffect` or `Refused`, a row for each reason."""
    flags = rust.constant("kv-node", "FLAGS", "flags of etcd")
    source = flags.source

    def resolve(expression: str) -> str:
        return source.resolve(expression)[1] if rust.is_constant(expression) else expression

    rows: dict[tuple[str, str], list[str]] = {}
    for flag in rust.list_items(flags.expression):
        name, accepted, handling = rust.list_items(flag)
        handling = resolve(handling)
        if not handling.startswith(("Unsupported::NoEffect(", "Unsupported::Refused(")):
            raise rust.Mismatch(f"{source.path}: unknown treatment of {name}")

        if handling.startswith(f"Unsupported::{treatment}("):
            values = [source.string(value) for value in rust.list_items(resolve(accepted))]
            reason = source.string(rust.list_items(handling)[0])
            key = (reason, markdown.code_spans(filter(None, values)))
            rows.setdefault(key, []).append(f"--{source.string(name)}")

    cells = [
        [markdown.code_spans(sorted(names), "<br>"), markdown.escape(reason), accepted]
        for (reason, accepted), names in rows.items()
    ]
    return markdown.table(["flags", "reason", "except with"], sorted(cells))


FUNCTIONS: dict[str, Callable[..., str]] = {"table": table}
