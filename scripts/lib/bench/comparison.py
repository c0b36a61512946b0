"""The table of scripts/bench-etcd, which compares a candidate cluster with a baseline."""

from dataclasses import dataclass, field
from statistics import median

from .load import LoadResult

# A single client that writes to the leader. This load is compared with the floor: the least that a
# replicated write can cost on this machine, as measured by crates/wal/examples/floor.rs.
PUT_AT_LEADER = "put at the leader, 1"


@dataclass
class ClusterResults:
    """The results of one cluster. Each list has one entry per measurement."""

    loads: dict[str, list[LoadResult]] = field(default_factory=dict)
    # The memory of the largest node after the initial keys were written, and after all loads.
    memory_after_fill_mib: list[int] = field(default_factory=list)
    memory_after_loads_mib: list[int] = field(default_factory=list)

    @property
    def errors(self) -> int:
        return sum(result["errors"] for results in self.loads.values() for result in results)


@dataclass(frozen=True)
class Ratio:
    of_medians: float
    # The extremes among the ratios of single rounds.
    lowest: float
    highest: float

    @staticmethod
    def between(baseline: list[float], candidate: list[float]) -> "Ratio | None":
        """`candidate` divided by `baseline`, or None if the median of `baseline` is 0."""
        if not median(baseline):
            return None
        round_ratios = [
            value / base for base, value in zip(baseline, candidate, strict=True) if base
        ]
        return Ratio(median(candidate) / median(baseline), min(round_ratios), max(round_ratios))


def table(baseline_title: str, baseline: ClusterResults, candidate: ClusterResults) -> str:
    rounds = len(next(iter(candidate.loads.values())))
    after_fill = _format_memory(baseline.memory_after_fill_mib, candidate.memory_after_fill_mib)
    after_loads = _format_memory(baseline.memory_after_loads_mib, candidate.memory_after_loads_mib)
    memory = (
        f"Memory of the largest node in MiB: after 100,000 keys of 256 B {after_fill}, "
        f"after all loads {after_loads}."
    )

    lines = [
        f"Medians of {rounds} rounds, {baseline_title} · Quorate:\n",
        "| load | ops/s | ratio | p50 ms | p99 ms | CPU µs/op | ratio | switches/op |",
        "| --- | --- | --- | --- | --- | --- | --- | --- |",
        *(
            _table_row(load, baseline.loads[load], results)
            for load, results in candidate.loads.items()
        ),
        f"\n{memory} Errors: {baseline.errors} · {candidate.errors}.",
    ]
    return "\n".join(lines)


def format_ratio(baseline: list[float], candidate: list[float]) -> str:
    """Formats the ratio of the medians, followed by the range of the ratios of single rounds."""
    ratio = Ratio.between(baseline, candidate)
    return f"**{ratio.of_medians:.2f}** ({ratio.lowest:.2f}–{ratio.highest:.2f})" if ratio else "–"


def floor_summary(floor: list[LoadResult], candidate: ClusterResults) -> str:
    floor_rates = [result["ops_per_s"] for result in floor]
    candidate_rates = [result["ops_per_s"] for result in candidate.loads[PUT_AT_LEADER]]
    cpu_us = median(result["cpu_us"] for result in floor)
    return (
        f"The floor: {median(floor_rates):,.0f} ops/s, CPU {cpu_us:.0f} µs/op. "
        f"A lone put at the leader reaches {format_ratio(floor_rates, candidate_rates)} of that."
    )


def _format_memory(baseline_mib: list[int], candidate_mib: list[int]) -> str:
    return f"{median(baseline_mib):.0f} · {median(candidate_mib):.0f}"


def _table_row(load: str, baseline: list[LoadResult], candidate: list[LoadResult]) -> str:
    def values_of_both(key: str) -> list[list[float]]:
        return [[result[key] for result in results] for results in (baseline, candidate)]

    def format_medians(key: str, format_spec: str) -> str:
        return " · ".join(format(median(numbers), format_spec) for numbers in values_of_both(key))

    cells = [
        load,
        format_medians("ops_per_s", ",.0f"),
        format_ratio(*values_of_both("ops_per_s")),
        format_medians("p50_ms", ".2f"),
        format_medians("p99_ms", ".1f"),
        format_medians("cpu_us", ".0f"),
        format_ratio(*values_of_both("cpu_us")),
        # Context switches per operation.
        format_medians("switches", ".1f"),
    ]
    return f"| {' | '.join(cells)} |"
