"""The flags that a node accepts only because etcd has them."""

from collections.abc import Callable

from refdocs import markdown, rust


def table(treatment: str) -> str:
    """A table of the flags whose `treatment` is `NoEffect` or `Refused`. Flags share a row if they
    have the same reason, and the same values that a node supports anyway.
    """
    flags_constant = rust.constant("kv-node", "FLAGS", hint="flags of etcd")
    source = flags_constant.source

    def resolve(expression: str) -> str:
        if not rust.is_constant(expression):
            return expression
        _defining_source, value = source.resolve(expression)
        return value

    names_by_reason_and_values: dict[tuple[str, str], list[str]] = {}
    for flag in rust.list_items(flags_constant.expression):
        # Each flag has its name, the values that a node supports, and the treatment of all others.
        name, supported, on_other_value = rust.list_items(flag)
        on_other_value = resolve(on_other_value)
        if not on_other_value.startswith(("ValuePolicy::NoEffect(", "ValuePolicy::Refused(")):
            raise rust.UnexpectedSource(f"{source.path}: unknown treatment of {name}")

        if on_other_value.startswith(f"ValuePolicy::{treatment}("):
            values = [
                source.evaluate_string(value) for value in rust.list_items(resolve(supported))
            ]
            reason = source.evaluate_string(rust.list_items(on_other_value)[0])
            key = (reason, markdown.code_spans(filter(None, values)))
            names_by_reason_and_values.setdefault(key, []).append(
                f"--{source.evaluate_string(name)}"
            )

    cells = [
        [markdown.code_spans(sorted(names), "<br>"), markdown.escape(reason), supported]
        for (reason, supported), names in names_by_reason_and_values.items()
    ]
    return markdown.table(["flags", "reason", "except with"], sorted(cells))


# The functions that the placeholders of the page's template can call.
FUNCTIONS: dict[str, Callable[..., str]] = {"table": table}
