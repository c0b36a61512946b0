"""scripts/bench-failover: the pause of writes when the leader is killed.

A `Row` is the result of one run of `quorate bench`.
"""

from argparse import Namespace
from statistics import median_low

from launcher import binaries

from .cluster import MeasuredCluster, empty_cluster
from .command_line import Parser, at_least, progress, run
from .load import Row, in_background


def main(description: str) -> int:
    parser = Parser(description)
    parser.add_argument("--kills", type=at_least(1), default=10)
    return run(_measure, parser.parse_args())


def summary(gaps_ms: list[float]) -> str:
    return f"{len(gaps_ms)} kills: gap p50 {median_low(gaps_ms):.0f} ms, max {max(gaps_ms):.0f} ms"


def _measure(args: Namespace) -> None:
    quorate = binaries.quorate()
    gaps_ms = []
    with empty_cluster([str(quorate), "node"], quorate) as cluster:
        for kill in range(1, args.kills + 1):
            row = _kill_leader(cluster)
            # The slowest write is one that waited for the new leader.
            gaps_ms.append(row["max_ms"])
            progress(
                f"kill {kill}: no write for {row['max_ms']:.0f} ms; unknown outcomes: "
                f"{row['errors']}"
            )
    print(summary(gaps_ms))


def _kill_leader(cluster: MeasuredCluster) -> Row:
    """Kills the leader during a load, restarts it afterwards, and returns the load's result."""
    cluster.wait_until_ready()
    leader = cluster.leader()

    writes = cluster.command("bench", "put", "--clients", 8, "--duration", "4s", without=leader)
    with in_background(writes) as load:
        cluster.processes.sleep(1)
        leader.process.kill()
        row = load.result()

    leader.process.start()
    return row
