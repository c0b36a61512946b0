"""The table of scripts/bench-etcd.

`this` is the cluster of this source tree, and `other` is etcd or another build of Quorate. A `Row`
is the result of one run of `quorate bench`.
"""

from dataclasses import dataclass, field
from statistics import median

from .load import Row

# A single client that writes to the leader. This load is compared with the floor: the least that a
# replicated write can cost on this machine, as measured by crates/wal/examples/floor.rs.
LONE_PUT = "put at the leader, 1"


@dataclass
class Results:
    """The results of one cluster. Each list has one entry per measurement."""

    loads: dict[str, list[Row]] = field(default_factory=dict)
    # The memory of the largest node after the initial keys were written, and after all loads.
    filled_mib: list[int] = field(default_factory=list)
    loaded_mib: list[int] = field(default_factory=list)

    @property
    def errors(self) -> int:
        return sum(row["errors"] for rows in self.loads.values() for row in rows)


@dataclass(frozen=True)
class Ratio:
    of_medians: float
    # The extremes among the ratios of single rounds.
    lowest: float
    highest: float

    @staticmethod
    def between(other: list[float], this: list[float]) -> "Ratio | None":
        """`this` divided by `other`, or None if the median of `other` is 0."""
        if not median(other):
            return None
        rounds = [ours / theirs for theirs, ours in zip(other, this, strict=True) if theirs]
        return Ratio(median(this) / median(other), min(rounds), max(rounds))


def table(other_title: str, other: Results, this: Results) -> str:
    rounds = len(next(iter(this.loads.values())))
    filled = f"{median(other.filled_mib):.0f} · {median(this.filled_mib):.0f}"
    loaded = f"{median(other.loaded_mib):.0f} · {median(this.loaded_mib):.0f}"
    memory = (
        f"Memory of the largest node in MB: after 100,000 keys of 256 B {filled}, "
        f"after all loads {loaded}."
    )

    lines = [
        f"Medians of {rounds} rounds, {other_title} · Quorate:\n",
        "| load | ops/s | ratio | p50 ms | p99 ms | CPU µs/op | ratio | switches/op |",
        "| --- | --- | --- | --- | --- | --- | --- | --- |",
        *(_table_row(load, other.loads[load], rows) for load, rows in this.loads.items()),
        f"\n{memory} Errors: {other.errors} · {this.errors}.",
    ]
    return "\n".join(lines)


def ratio(other: list[float], this: list[float]) -> str:
    """Formats the ratio of the medians, followed by the range of the ratios of single rounds."""
    found = Ratio.between(other, this)
    return f"**{found.of_medians:.2f}** ({found.lowest:.2f}–{found.highest:.2f})" if found else "–"


def floor_summary(floor: list[Row], this: Results) -> str:
    rates = [row["ops_per_s"] for row in floor]
    ours = [row["ops_per_s"] for row in this.loads[LONE_PUT]]
    cpu_us = median(row["cpu_us"] for row in floor)
    return (
        f"The floor: {median(rates):,.0f} ops/s, CPU {cpu_us:.0f} µs/op. "
        f"A lone put at the leader reaches {ratio(rates, ours)} of that."
    )


def _table_row(load: str, other: list[Row], this: list[Row]) -> str:
    def values(key: str) -> list[list[float]]:
        return [[row[key] for row in rows] for rows in (other, this)]

    def medians(key: str, form: str) -> str:
        return " · ".join(format(median(numbers), form) for numbers in values(key))

    cells = [
        load,
        medians("ops_per_s", ",.0f"),
        ratio(*values("ops_per_s")),
        medians("p50_ms", ".2f"),
        medians("p99_ms", ".1f"),
        medians("cpu_us", ".0f"),
        ratio(*values("cpu_us")),
        medians("switches", ".1f"),
    ]
    return f"| {' | '.join(cells)} |"
