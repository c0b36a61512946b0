"""scripts/bench-replace: how long the replacement of a lost follower takes, and how it affects
writes.
"""

import time
from argparse import Namespace
from contextlib import nullcontext
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from launcher import binaries
from launcher.membership import members
from launcher.node import Node
from launcher.processes import Failure, output_of, temporary_folder

from .cluster import MeasuredCluster, start_empty_cluster
from .command_line import Parser, decimal_text, int_at_least, print_progress, run_benchmark
from .load import LoadResult, in_background, run_load
from .usage import disk_mib

# How long an unreachable member is kept before it may be replaced. This wait is not measured, so
# the lowest allowed value is used.
REAP_AFTER_SECONDS = 5
VALUE_BYTES = 16384
# The member list is polled rarely, because that happens during the measurement.
POLL_SECONDS = 1


@dataclass(frozen=True)
class DataSet:
    title: str
    mib: int
    # The arguments of `quorate bench` that write the data.
    fill_arguments: str


def main(description: str) -> int:
    parser = Parser(description)
    add = parser.add_argument
    add("--mib", type=int_at_least(1), default=1024)
    add("--pods", type=int_at_least(1))
    add("--rate", type=decimal_text, default="500")
    add("--seconds", type=decimal_text, default="20")
    add("--newcomer", type=Path, metavar="DIR")
    return run_benchmark(_measure, parser.parse_args())


def initial_data(mib: int, pods: int | None) -> DataSet:
    """The data to write first: `pods` pods of about 3 KiB each, or else `mib` of values."""
    if pods:
        return DataSet(f"{pods} pods", pods * 3 // 1024, f"kube create --pods {pods} --watchers 0")
    # --fill writes every key once before the measurement, which --total limits to one put.
    keys = (mib << 20) // VALUE_BYTES
    return DataSet(
        f"{mib} MiB",
        mib,
        f"put --clients 32 --key-count {keys} --value-size {VALUE_BYTES} --fill --total 1",
    )


def is_replaced(before: list[Any], now: list[Any]) -> bool:
    """Whether there are three members, all voters, one of them new."""
    new_ids = {member["ID"] for member in now} - {member["ID"] for member in before}
    return (
        len(now) == 3 and len(new_ids) == 1 and not any(member.get("isLearner") for member in now)
    )


def summary(data: DataSet, seconds: float, results: dict[str, LoadResult]) -> str:
    lines = [f"{data.title}: three voters again {seconds:.1f} s after the empty node was started"]
    for name, result in results.items():
        lines.append(
            f"{result['ops']:6} writes {name + ':':10} p50 {result['p50_ms']:4.1f} ms, "
            f"p99 {result['p99_ms']:4.1f} ms, "
            f"p99.9 {result['p999_ms']:5.1f} ms, max {result['max_ms']:3.0f} ms"
        )

    slowdown = results["meanwhile"]["p99_ms"] / results["before"]["p99_ms"]
    lines.append(f"p99 meanwhile is {slowdown:.2f} times what it was before")
    return "\n".join(lines)


def _measure(args: Namespace) -> None:
    data = initial_data(args.mib, args.pods)
    quorate = binaries.quorate()
    # Leaves ample room for the data and for the writes of the loads.
    quota_mib = 8192 + 2 * data.mib
    command = [
        str(quorate),
        "node",
        f"--quota-backend-bytes={quota_mib << 20}",
        f"--reap-after={REAP_AFTER_SECONDS}s",
    ]

    # --newcomer names a folder, ideally on another disk, for the data of the replacement node.
    new_node_folder = temporary_folder("replace", args.newcomer) if args.newcomer else nullcontext()
    with (
        new_node_folder as new_folder,
        # The nodes use --join, so that an empty node can join as a new member.
        start_empty_cluster(command, quorate, joins=True) as cluster,
    ):
        leader = cluster.leader()
        # The node after the leader is a follower.
        victim = cluster.nodes[(cluster.nodes.index(leader) + 1) % len(cluster.nodes)]

        print_progress(f"writing {data.title} …")
        output_of(
            cluster.command(
                "bench",
                *data.fill_arguments.split(),
                "--prefix",
                "quorate-bench/live/",
                "--command-timeout",
                "60s",
            )
        )
        print_progress(f"the leader has {disk_mib(leader.data)} MiB on disk")

        write_load = _write_load_command(cluster, victim, args.rate, args.seconds)
        # The first run is a warm-up, during which the nodes finish background work such as deleting
        # old log segments.
        run_load(write_load)
        before = run_load(write_load)

        # The old folder stays, because deleting many files would slow down the disk during the
        # measurement.
        victim.data = new_folder or cluster.processes.folder / "newcomer"
        # The time limit allows 5 minutes, and a transfer as slow as 4 MiB/s.
        seconds, meanwhile = _replace_node(
            cluster, victim, args.rate, seconds_max=300 + data.mib // 4
        )

        after = run_load(write_load)
        print(summary(data, seconds, {"before": before, "meanwhile": meanwhile, "after": after}))


def _write_load_command(
    cluster: MeasuredCluster, victim: Node, rate: str, seconds: object
) -> list[str]:
    flags = [
        "--clients",
        16,
        "--rate",
        rate,
        "--duration",
        f"{seconds}s",
        "--prefix",
        "quorate-bench/load/",
    ]
    return cluster.command("bench", "put", *flags, without=victim)


def _replace_node(
    cluster: MeasuredCluster, victim: Node, rate: str, seconds_max: int
) -> tuple[float, LoadResult]:
    """Kills `victim`, and starts an empty node in its place.

    Returns the seconds until that node is a voter, and the result of the writes during that time.
    """
    survivor = cluster.other_than(victim)
    before = members(survivor)
    if before is None:
        raise Failure(f"{survivor.name} does not list the members")

    victim.process.kill()
    # The operator chooses when a silent member is replaced, so this time is not measured.
    cluster.processes.sleep(REAP_AFTER_SECONDS)

    started = time.monotonic()
    cluster.start_node(victim)
    with in_background(_write_load_command(cluster, victim, rate, seconds_max)) as load:
        while not is_replaced(before, now := members(survivor) or []):
            if load.has_ended():
                raise Failure(f"not replaced within {seconds_max} s: {now}")
            cluster.processes.sleep(POLL_SECONDS)
        seconds = time.monotonic() - started
        load.interrupt()
        return seconds, load.result()
