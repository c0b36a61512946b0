"""The flags that a node accepts only because etcd has them."""

from collections.abc import Callable

from refdocs import markdown, rust


def table(treatment: str) -> str:
    """The flags that are `NoEffect` or `Refused`, a row for each reason."""
    flags = rust.constant("kv-node", "FLAGS", "flags of etcd")
    source = flags.source

    def resolved(expression: str) -> str:
        return source.value(expression)[1] if rust.is_constant(expression) else expression

    rows: dict[tuple[str, str], list[str]] = {}
    for flag in rust.inner(flags.expression):
        name, fine, otherwise = rust.inner(flag)
        otherwise = resolved(otherwise)
        if not otherwise.startswith(("Unsupported::NoEffect(", "Unsupported::Refused(")):
            raise rust.Mismatch(f"{source.path}: unknown treatment of {name}")
        if otherwise.startswith(f"Unsupported::{treatment}("):
            values = [source.string(value) for value in rust.inner(resolved(fine))]
            reason = source.string(rust.inner(otherwise)[0])
            rows.setdefault((reason, markdown.codes(filter(None, values))), []).append(
                f"--{source.string(name)}"
            )
    cells = [
        [markdown.codes(sorted(names), "<br>"), markdown.text(why), fine]
        for (why, fine), names in rows.items()
    ]
    return markdown.table(["flags", "reason", "except with"], sorted(cells))


FUNCTIONS: dict[str, Callable[..., str]] = {"table": table}
