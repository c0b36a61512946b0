"""scripts/bench-failover: the gap in successful writes when the leader is killed."""

from argparse import Namespace
from statistics import median_low

from launcher import binaries

from .cluster import MeasuredCluster, start_empty_cluster
from .command_line import Parser, int_at_least, print_progress, run_benchmark
from .load import LoadResult, in_background


def main(description: str) -> int:
    parser = Parser(description)
    parser.add_argument("--kills", type=int_at_least(1), default=10)
    return run_benchmark(_measure, parser.parse_args())


def summary(gaps_ms: list[float]) -> str:
    return f"{len(gaps_ms)} kills: gap p50 {median_low(gaps_ms):.0f} ms, max {max(gaps_ms):.0f} ms"


def _measure(args: Namespace) -> None:
    quorate = binaries.quorate()
    gaps_ms = []
    with start_empty_cluster([str(quorate), "node"], quorate) as cluster:
        for kill_number in range(1, args.kills + 1):
            result = _kill_leader_during_load(cluster)
            # The slowest write is one that waited for the new leader.
            gaps_ms.append(result["max_ms"])
            print_progress(
                f"kill {kill_number}: no write for {result['max_ms']:.0f} ms; unknown outcomes: "
                f"{result['errors']}"
            )
    print(summary(gaps_ms))


def _kill_leader_during_load(cluster: MeasuredCluster) -> LoadResult:
    """Kills the leader during a load, restarts it afterwards, and returns the load's result."""
    cluster.wait_until_ready()
    leader = cluster.leader()

    load_command = cluster.command(
        "bench", "put", "--clients", 8, "--duration", "4s", without=leader
    )
    with in_background(load_command) as load:
        cluster.processes.sleep(1)
        leader.process.kill()
        result = load.result()

    leader.process.start()
    return result
