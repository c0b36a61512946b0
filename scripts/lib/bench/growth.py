"""scripts/bench-growth: etcd and Quorate with larger values, and with more nodes, watchers and
keys.
"""

import math
import time
from argparse import Namespace
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from launcher import binaries

from .cluster import READY_KEY, MeasuredCluster, start_empty_cluster
from .command_line import Parser, decimal_text, int_at_least, run_benchmark
from .load import LoadResult, run_load
from .usage import disk_mib

QUOTA_FLAG = f"--quota-backend-bytes={8 << 30}"
READ_POLL_SECONDS = 0.05
TABLE_SEPARATOR = "| --- | --- | --- | --- | --- | --- | --- |"


@dataclass(frozen=True)
class Series:
    """One table: the same load, with one parameter that grows from row to row."""

    title: str
    # The arguments of `quorate bench`. Each of `parameter_values` in turn takes the place of {}.
    load: str
    parameter_values: list[int]
    # Whether the values are cluster sizes instead.
    varies_cluster_size: bool = False


SERIES = {
    "values": Series(
        "bytes per value",
        "put --clients 32 --key-count 1000 --value-size {}",
        [10, 256, 4096, 65536, 1048576],
    ),
    "nodes": Series("nodes", "put --clients 128", [1, 3, 5], varies_cluster_size=True),
    "watchers": Series(
        "watchers, events", "watch --writers 32 --watchers {}", [1, 10, 100, 1000, 10000]
    ),
}
TABLE_NAMES = [*SERIES, "keys"]


def main(description: str) -> int:
    parser = Parser(description)
    parser.add_argument("kinds", nargs="*")
    parser.add_argument("--seconds", type=decimal_text, default="5")
    parser.add_argument("--keys", type=int_at_least(100), default=1_000_000)

    args = parser.parse_intermixed_args()
    for table_name in args.kinds:
        if table_name not in TABLE_NAMES:
            parser.error(f"{table_name!r} is none of {', '.join(TABLE_NAMES)}")
    return run_benchmark(_measure, args)


def format_cells(result: LoadResult) -> str:
    p99 = f"{result['p99_ms']:.1f}".removesuffix(".0")
    return f"{result['ops_per_s']:.0f} | {p99} | {result['cpu_us']:.0f}"


def key_counts(highest: int) -> list[int]:
    """1%, 10% and 100% of `highest`, after rounding it down to a multiple of 100."""
    return [highest // 100 * factor for factor in (1, 10, 100)]


def _measure(args: Namespace) -> None:
    quorate = binaries.quorate()
    node_commands = {
        # Without a version, this is the release of etcd that CI compares with.
        "etcd": [str(binaries.etcd(version=None)), QUOTA_FLAG],
        "quorate": [str(quorate), "node", QUOTA_FLAG],
    }

    for table_name in args.kinds or TABLE_NAMES:
        if table_name == "keys":
            lines = _key_count_table(args.keys, node_commands, quorate)
        else:
            lines = _series_table(SERIES[table_name], args.seconds, node_commands, quorate)
        for line in lines:
            print(line, flush=True)


def _series_table(
    series: Series, seconds: str, node_commands: dict[str, list[str]], client: Path
) -> Iterator[str]:
    yield (
        f"\n| {series.title} | etcd ops/s | p99 ms | CPU µs/op | Quorate ops/s | p99 ms | "
        f"CPU µs/op |\n{TABLE_SEPARATOR}"
    )
    for value in series.parameter_values:
        line = f"| {value} |"
        for command in node_commands.values():
            size = value if series.varies_cluster_size else 3
            with start_empty_cluster(command, client, size=size) as cluster:
                result = cluster.measure(series.load.format(value), seconds)
                line += f" {format_cells(result)} |"
        yield line


def _key_count_table(
    highest: int, node_commands: dict[str, list[str]], client: Path
) -> Iterator[str]:
    yield (
        "\n| keys | | written in s | memory MiB | disk MiB | ready after kill -9 in s | "
        f"memory MiB then |\n{TABLE_SEPARATOR}"
    )
    for count in key_counts(highest):
        for system, command in node_commands.items():
            with start_empty_cluster(command, client, size=1) as cluster:
                fill_cells = _measure_fill(cluster, count)
                restart_cells = _measure_restart(cluster)
            yield f"| {count} | {system} | {fill_cells} | {restart_cells} |"


def _measure_fill(cluster: MeasuredCluster, keys: int) -> str:
    """Writes the keys, and returns the table cells for time, memory and disk space."""
    started = time.monotonic()
    # --fill writes every key once, and --total 1 ends the load that follows after one put.
    run_load(cluster.command("bench", "put", "--fill", "--total", 1, "--key-count", keys))
    return (
        f"{time.monotonic() - started:.1f} | {cluster.memory_mib()} | "
        f"{disk_mib(cluster.nodes[0].data)}"
    )


def _measure_restart(cluster: MeasuredCluster) -> str:
    """Kills and restarts the only node, and returns the table cells for time and memory."""
    cluster.kill()
    started = time.monotonic()
    cluster.nodes[0].process.start()
    # There is no timeout, because this time is what is measured. The wait fails if the node exits.
    cluster.processes.wait_until(
        "a read succeeds",
        lambda: cluster.command_succeeds("get", READY_KEY),
        READ_POLL_SECONDS,
        math.inf,
    )
    return f"{time.monotonic() - started:.1f} | {cluster.memory_mib()}"
