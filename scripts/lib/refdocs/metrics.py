"""The metrics of all servers. tests/system/surface/metrics.rs compares the page with what real servers report."""

import re
from collections.abc import Callable
from dataclasses import dataclass, field

from refdocs import markdown, rust
from refdocs.rust import Mismatch, Source

KINDS = "counter|gauge|histogram"
# The crates that record the metrics of a server.
CRATES = {"node": ["kv-node", "crates/store", "crates/wal", "crates/serve"], "web": ["webapp"]}
# The balancer adds labels by the beginning of the name. The first match counts.
OF_POOL = ["pool", "service", "route"]
BALANCER_LABELS = {
    "build_info": ["version"],
    "draining": [],
    "certificate_": ["flag"],
    "findings": ["code"],
    "client_connections": ["pool"],
    "rejected_announcements": ["pool"],
    "backend_info": [*OF_POOL, "backend", "name"],
    "backend_": [*OF_POOL, "backend"],
    "": OF_POOL,
}


@dataclass
class Metric:
    name: str
    kind: str
    help: str
    labels: list[str] = field(default_factory=list)


def recorded(files: list[Source]) -> list[Metric]:
    """The metrics that use the macros of the crate `metrics`."""
    metrics = {}
    for source in files:
        for call in source.calls(rf"describe_(?:{KINDS})!"):
            name, help = map(source.string, call.arguments)
            metrics[name] = Metric(
                name, call.name.removeprefix("describe_").removesuffix("!"), help
            )
    for source in files:
        for call in source.calls(rf"(?:{KINDS})!"):
            for name in names(source, call):
                if name not in metrics or not metrics[name].help:
                    raise Mismatch(
                        f"{source.path}: the metric {name} has no help text: add describe_{call.name}"
                    )
                metrics[name].labels = list(
                    dict.fromkeys(metrics[name].labels + labels(source, call))
                )
    return list(metrics.values())


def names(source: Source, call: rust.Call) -> list[str]:
    """The names that the first argument can have: it can be a condition, or the variable of a loop."""
    expression = call.arguments[0]
    if re.fullmatch(r"[a-z_]+", expression):
        loops = re.findall(rf"for {expression} in (\[.*\])", source.text[: call.position])
        expression = loops[-1] if loops else expression
    found = re.findall(rf"{rust.STRING}|\b(?:\w+::)*[A-Z][A-Z_]+\b", expression)
    return [source.string(name) for name in found or [expression]]


def labels(source: Source, call: rust.Call) -> list[str]:
    if call.arguments[1:] == ["&labels"]:
        pairs = rust.inner(source.text[source.text.rindex("let labels = ", 0, call.position) :])
        return [source.string(rust.inner(pair)[0]) for pair in pairs]
    return [source.string(pair.split(" =>")[0]) for pair in call.arguments[1:]]


def of_balancer() -> list[Metric]:
    """The balancer writes its page itself. Wherever it declares a metric, the name, the type and the help follow each other."""
    source = rust.containing("loadbalancer", '"quorate_lb_{name}"')
    metrics = []
    for found in re.finditer(rf'"(\w+)",\s*"({KINDS})",\s*({rust.STRING}|help)', source.text):
        name, kind, help = found.groups()
        if help == "help":
            help = re.findall(rf"let help = ({rust.STRING})", source.text[: found.start()])[-1]
        labels = next(labels for start, labels in BALANCER_LABELS.items() if name.startswith(start))
        metrics.append(Metric(f"quorate_lb_{name}", kind, source.string(help), labels))
    if len(metrics) != len(re.findall(rf'"({KINDS})"', source.text)) or not all(
        metric.help for metric in metrics
    ):
        raise Mismatch(f"{source.path}: a metric has no name or no help text")
    return metrics


def table(server: str) -> str:
    if server == "balancer":
        metrics = of_balancer()
    else:
        metrics = recorded([source for crate in CRATES[server] for source in rust.sources(crate)])
    rows = (
        [f"`{one.name}`", one.kind, markdown.codes(one.labels), markdown.text(one.help)]
        for one in metrics
    )
    return markdown.table(
        ["metric", "type", "labels", "meaning"], sorted(rows, key=lambda row: row[0].strip("`"))
    )


FUNCTIONS: dict[str, Callable[..., str]] = {"table": table}
