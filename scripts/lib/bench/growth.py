"""scripts/bench-growth: etcd and Quorate with larger values, and with more nodes, watchers and
keys.

A `Row` is the result of one run of `quorate bench`.
"""

import math
import time
from argparse import Namespace
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from launcher import binaries

from .cluster import READY_KEY, MeasuredCluster, empty_cluster
from .command_line import Parser, at_least, decimal, run
from .load import Row, result_of
from .usage import disk_mib

QUOTA = f"--quota-backend-bytes={8 << 30}"
READ_POLL_SECONDS = 0.05
TABLE_SEPARATOR = "| --- | --- | --- | --- | --- | --- | --- |"


@dataclass(frozen=True)
class Series:
    """One table: the same load, with one parameter that grows from row to row."""

    title: str
    # The arguments of `quorate bench`. Each of `points` in turn takes the place of {}.
    load: str
    points: list[int]
    # Whether the points are cluster sizes instead.
    varies_nodes: bool = False


SERIES = {
    "values": Series(
        "bytes per value",
        "put --clients 32 --key-count 1000 --value-size {}",
        [10, 256, 4096, 65536, 1048576],
    ),
    "nodes": Series("nodes", "put --clients 128", [1, 3, 5], varies_nodes=True),
    "watchers": Series(
        "watchers, events", "watch --writers 32 --watchers {}", [1, 10, 100, 1000, 10000]
    ),
}
KINDS = [*SERIES, "keys"]


def main(description: str) -> int:
    parser = Parser(description)
    parser.add_argument("kinds", nargs="*")
    parser.add_argument("--seconds", type=decimal, default="5")
    parser.add_argument("--keys", type=at_least(100), default=1_000_000)

    args = parser.parse_intermixed_args()
    for kind in args.kinds:
        if kind not in KINDS:
            parser.error(f"{kind!r} is none of {', '.join(KINDS)}")
    return run(_measure, args)


def format_cells(row: Row) -> str:
    p99 = f"{row['p99_ms']:.1f}".removesuffix(".0")
    return f"{row['ops_per_s']:.0f} | {p99} | {row['cpu_us']:.0f}"


def key_counts(highest: int) -> list[int]:
    return [highest // 100 * factor for factor in (1, 10, 100)]


def _measure(args: Namespace) -> None:
    quorate = binaries.quorate()
    commands = {
        "etcd": [str(binaries.etcd(version=None)), QUOTA],
        "quorate": [str(quorate), "node", QUOTA],
    }

    for kind in args.kinds or KINDS:
        if kind == "keys":
            lines = _table_of_keys(args.keys, commands, quorate)
        else:
            lines = _table(SERIES[kind], args.seconds, commands, quorate)
        for line in lines:
            print(line, flush=True)


def _table(
    series: Series, seconds: str, commands: dict[str, list[str]], client: Path
) -> Iterator[str]:
    yield (
        f"\n| {series.title} | etcd ops/s | p99 ms | CPU µs/op | Quorate ops/s | p99 ms | "
        f"CPU µs/op |\n{TABLE_SEPARATOR}"
    )
    for point in series.points:
        line = f"| {point} |"
        for command in commands.values():
            size = point if series.varies_nodes else 3
            with empty_cluster(command, client, size=size) as cluster:
                row = cluster.measure(series.load.format(point), seconds)
                line += f" {format_cells(row)} |"
        yield line


def _table_of_keys(highest: int, commands: dict[str, list[str]], client: Path) -> Iterator[str]:
    yield (
        "\n| keys | | written in s | memory MB | disk MB | ready after kill -9 in s | "
        f"memory MB then |\n{TABLE_SEPARATOR}"
    )
    for count in key_counts(highest):
        for system, command in commands.items():
            with empty_cluster(command, client, size=1) as cluster:
                filled = _fill(cluster, count)
                restarted = _restart(cluster)
            yield f"| {count} | {system} | {filled} | {restarted} |"


def _fill(cluster: MeasuredCluster, keys: int) -> str:
    """Writes the keys, and returns the table cells for time, memory and disk space."""
    started = time.monotonic()
    # --fill writes every key once, and --total 1 ends the load that follows after one put.
    result_of(cluster.command("bench", "put", "--fill", "--total", 1, "--key-count", keys))
    return (
        f"{time.monotonic() - started:.1f} | {cluster.memory_mib()} | "
        f"{disk_mib(cluster.nodes[0].data)}"
    )


def _restart(cluster: MeasuredCluster) -> str:
    """Kills and restarts the only node, and returns the table cells for time and memory."""
    cluster.kill()
    started = time.monotonic()
    cluster.nodes[0].process.start()
    # However long it takes, that is the result. A node that exits still ends the wait.
    cluster.processes.wait_until(
        "a read succeeds", lambda: cluster.succeeds("get", READY_KEY), READ_POLL_SECONDS, math.inf
    )
    return f"{time.monotonic() - started:.1f} | {cluster.memory_mib()}"
