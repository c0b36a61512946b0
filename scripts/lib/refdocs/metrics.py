"""The metrics of all servers.

tests/system/surface/metrics.rs compares the page with what real servers report.
"""

import re
from collections.abc import Callable
from dataclasses import dataclass, field

from refdocs import markdown, rust
from refdocs.rust import Source, UnexpectedSource

KINDS_PATTERN = "counter|gauge|histogram"
# The crates that record the metrics of a server.
CRATES_BY_SERVER = {
    "node": ["kv-node", "crates/store", "crates/wal", "crates/serve"],
    "web": ["webapp"],
}
# The labels that most metrics of the balancer have.
POOL_LABELS = ["pool", "service", "route"]
# The labels of the balancer's metrics, by the beginning of the name. The first match counts.
BALANCER_LABELS = {
    "build_info": ["version"],
    "draining": [],
    "certificate_": ["flag"],
    "findings": ["code"],
    "client_connections": ["pool"],
    "rejected_announcements": ["pool"],
    "responses_total": ["pool", "class"],
    "backend_info": [*POOL_LABELS, "backend", "name"],
    "backend_": [*POOL_LABELS, "backend"],
    "": POOL_LABELS,
}


@dataclass
class Metric:
    name: str
    kind: str
    help: str
    labels: list[str] = field(default_factory=list)


def macro_metrics(files: list[Source]) -> list[Metric]:
    """The metrics that use the macros of the crate `metrics`."""
    # The `describe_*!` calls give the type and the help text.
    metrics = {}
    for source in files:
        for call in source.calls(rf"describe_(?:{KINDS_PATTERN})!"):
            name, help = map(source.evaluate_string, call.arguments)
            kind = call.name.removeprefix("describe_").removesuffix("!")
            metrics[name] = Metric(name, kind, help)

    # The calls that record values give the labels.
    for source in files:
        for call in source.calls(rf"(?:{KINDS_PATTERN})!"):
            for name in metric_names(source, call):
                if name not in metrics or not metrics[name].help:
                    problem = f"the metric {name} has no help text: add describe_{call.name}"
                    raise UnexpectedSource(f"{source.path}: {problem}")
                labels = metrics[name].labels + label_names(source, call)
                metrics[name].labels = list(dict.fromkeys(labels))

    return list(metrics.values())


def metric_names(source: Source, call: rust.Call) -> list[str]:
    """The possible values of the first argument, which may be an `if` or a loop variable."""
    expression = call.arguments[0]
    if re.fullmatch(r"[a-z_]+", expression):
        loops = re.findall(rf"for {expression} in\s+(\[[^\]]*\])", source.text[: call.position])
        expression = loops[-1] if loops else expression

    literals_and_constants = re.findall(rf"{rust.STRING}|\b(?:\w+::)*[A-Z][A-Z_]+\b", expression)
    return [source.evaluate_string(name) for name in literals_and_constants or [expression]]


def label_names(source: Source, call: rust.Call) -> list[str]:
    """The labels of a macro call: its `name => value` arguments, or the pairs in the variable
    `labels` if it passes that.
    """
    if call.arguments[1:] == ["&labels"]:
        assignment_start = source.text.rindex("let labels =", 0, call.position)
        pairs = rust.list_items(source.text[assignment_start:])
        return [source.evaluate_string(rust.list_items(pair)[0]) for pair in pairs]
    return [source.evaluate_string(pair.split("=>")[0].strip()) for pair in call.arguments[1:]]


def balancer_metrics() -> list[Metric]:
    """The balancer uses no macros. It declares each metric as a name, a type and a help text."""
    source = rust.file_containing("loadbalancer", '"quorate_lb_{name}"')
    metrics = []
    for found in re.finditer(
        rf'"(\w+)",\s*"({KINDS_PATTERN})",\s*({rust.STRING}|help)', source.text
    ):
        name, kind, help = found.groups()
        # The help text is in a variable of that name, so use its latest assignment.
        if help == "help":
            help = rust.assigned_values(source.text[: found.start()], "help")[-1]
        labels = next(
            labels for prefix, labels in BALANCER_LABELS.items() if name.startswith(prefix)
        )
        metrics.append(Metric(f"quorate_lb_{name}", kind, source.evaluate_string(help), labels))

    declared_count = len(re.findall(rf'"({KINDS_PATTERN})"', source.text))
    if len(metrics) != declared_count or not all(metric.help for metric in metrics):
        raise UnexpectedSource(f"{source.path}: a metric has no name or no help text")
    return metrics


def table(server: str) -> str:
    if server == "balancer":
        metrics = balancer_metrics()
    else:
        metrics = macro_metrics(
            [source for crate in CRATES_BY_SERVER[server] for source in rust.sources(crate)]
        )

    rows = (
        [
            f"`{metric.name}`",
            metric.kind,
            markdown.code_spans(metric.labels),
            markdown.escape(metric.help),
        ]
        for metric in metrics
    )
    return markdown.table(
        ["metric", "type", "labels", "meaning"], sorted(rows, key=lambda row: row[0].strip("`"))
    )


# The functions that the placeholders of the page's template can call.
FUNCTIONS: dict[str, Callable[..., str]] = {"table": table}
