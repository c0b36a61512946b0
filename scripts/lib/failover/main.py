"""The command line and the rounds.

Each round runs one drill: a test scenario, such as a promotion or a restore, on a primary and its
standby. The `Ledger` records which writes they have acknowledged.
"""

import argparse
import shutil
import time
from functools import partial
from random import Random

from launcher import arguments, binaries
from launcher.minio import Minio
from launcher.processes import Failure, Undecided, log_progress, temporary_processes
from launcher.verdict import Report, Violation, run_to_verdict

from . import plan
from .commands import Commands
from .ledger import Ledger
from .pair import DRILLS, ClusterPair

SOURCES = ["cluster", "archive"]


def main(description: str) -> int:
    parser = arguments.parser(description)
    parser.add_argument(
        "--rounds", type=int, default=8, metavar="N", help="number of drills (default: 8)"
    )
    drill_list = arguments.list_of(DRILLS, keeps_repeats=True)
    parser.add_argument(
        "--drills",
        type=drill_list,
        default=list(DRILLS),
        metavar="A,B",
        help=f"some of {', '.join(DRILLS)}",
    )
    parser.add_argument(
        "--nodes", type=int, choices=[1, 3], default=3, help="size of each cluster (default: 3)"
    )
    parser.add_argument(
        "--source", choices=SOURCES, help="what the standby follows (default: the seed decides)"
    )

    args = arguments.parse_with_seed(parser)
    args.source = args.source or SOURCES[args.seed % len(SOURCES)]
    return run_to_verdict(partial(_run, args))


def _run(args: argparse.Namespace, report: Report) -> None:
    # The build of `quorate` that the scripts in scripts/chaos run, which may be unoptimized.
    program = binaries.quorate_for_chaos()
    minio_program = binaries.minio()
    out_folder = report.create_folder(args.out, "failover", args.seed)
    print(
        f"failover: {args.rounds} drills of {program}, "
        f"--nodes {args.nodes} --source {args.source} --seed {args.seed}",
        flush=True,
    )

    started_drills: list[str] = []
    ledger = Ledger()
    with temporary_processes("failover", logs=out_folder) as processes:
        minio = Minio(minio_program, processes)
        commands = Commands(program, processes, minio.environment())
        pair = ClusterPair(
            commands,
            minio,
            size=args.nodes,
            standby_follows_archive=args.source == "archive",
            ledger=ledger,
            random=Random(f"{args.seed}/load"),
        )

        try:
            minio.start()
            with pair.load.running():
                pair.load.start()
                pair.create_clusters()
                for name in plan.choose_drills(args.rounds, args.drills, Random(args.seed)):
                    started_drills.append(name)
                    _run_drill(pair, name, len(started_drills), args.seed)
        except Failure as failure:
            # Files must not change while they are copied.
            processes.close()
            shutil.copytree(
                processes.folder,
                out_folder / "evidence",
                # A reserve file only holds disk space, and the logs are copied separately.
                ignore=shutil.ignore_patterns("*.reserve", "*.log"),
            )

            if not started_drills:
                raise Undecided(f"before the first drill, {failure}") from None
            raise Violation(
                f"in drill {len(started_drills)} ({started_drills[-1]}), {failure}"
            ) from None
        finally:
            report.figures = {
                "seed": args.seed,
                "source": args.source,
                "drills": started_drills,
                "acknowledged": ledger.acknowledged_count,
            }
            report.summary = [
                (
                    f"Drills: {len(started_drills)}. "
                    f"Acknowledged requests: {ledger.acknowledged_count}. Files: {out_folder}"
                )
            ]


def _run_drill(pair: ClusterPair, name: str, number: int, seed: int) -> None:
    random = Random(f"{seed}/{number}")
    began = time.monotonic()
    if fault := plan.inject_random_fault(pair, random):
        log_progress(f"   {fault}")

    pair.wait_for_writes()
    drill_summary = DRILLS[name](pair, random)
    pair.check_replication()

    seconds = time.monotonic() - began
    log_progress(
        f"{number}. {name} in {seconds:.0f} s: {drill_summary}; {pair.primary.name} is the primary"
    )
