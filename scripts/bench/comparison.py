"""The table of scripts/bench-etcd."""

from dataclasses import dataclass, field
from statistics import median

from .load import Row


@dataclass
class Results:
    """Those of one cluster. Each list has an entry for each time that it was measured."""

    loads: dict[str, list[Row]] = field(default_factory=dict)
    filled_mib: list[int] = field(default_factory=list)
    loaded_mib: list[int] = field(default_factory=list)

    @property
    def errors(self) -> int:
        return sum(row["errors"] for rows in self.loads.values() for row in rows)


def table(other_title: str, other: Results, this: Results) -> str:
    rounds = len(next(iter(this.loads.values())))
    filled = f"{median(other.filled_mib):.0f} · {median(this.filled_mib):.0f}"
    loaded = f"{median(other.loaded_mib):.0f} · {median(this.loaded_mib):.0f}"
    memory = f"Memory of the largest node in MB: after 100,000 keys of 256 B {filled}, after all loads {loaded}."
    lines = [
        f"Medians of {rounds} rounds, {other_title} · Quorate:\n",
        "| load | ops/s | ratio | p50 ms | p99 ms | CPU µs/op | ratio |",
        "| --- | --- | --- | --- | --- | --- | --- |",
        *(_line(load, other.loads[load], rows) for load, rows in this.loads.items()),
        f"\n{memory} Errors: {other.errors} · {this.errors}.",
    ]
    return "\n".join(lines)


def ratio(other: list[float], this: list[float]) -> str:
    """That of the medians, with the lowest and the highest of a round."""
    if not median(other):
        return "–"
    rounds = [ours / theirs for theirs, ours in zip(other, this, strict=True) if theirs]
    return f"**{median(this) / median(other):.2f}** ({min(rounds):.2f}–{max(rounds):.2f})"


def _line(load: str, other: list[Row], this: list[Row]) -> str:
    def values(key: str) -> list[list[float]]:
        return [[row[key] for row in rows] for rows in (other, this)]

    def medians(key: str, form: str) -> str:
        return " · ".join(format(median(side), form) for side in values(key))

    cells = [
        load,
        medians("ops_per_s", ",.0f"),
        ratio(*values("ops_per_s")),
        medians("p50_ms", ".2f"),
        medians("p99_ms", ".1f"),
        medians("cpu_us", ".0f"),
        ratio(*values("cpu_us")),
    ]
    return f"| {' | '.join(cells)} |"
