"""The command line, the clusters and the summary.

A cut is a simulated power failure of some or all nodes. A `Trial` puts one cluster through rounds,
each of which has one cut under load and possibly more during the restart.
"""

import argparse
from dataclasses import asdict
from functools import partial
from pathlib import Path
from random import Random

from launcher import arguments, binaries, namespaces
from launcher.processes import (
    Failure,
    Undecided,
    temporary_processes,
)
from launcher.verdict import Report, Violation, run_to_verdict

from . import plan
from .trial import Counts, Trial


def main(description: str) -> int:
    parser = arguments.parser(description)
    parser.add_argument(
        "--rounds", type=int, default=20, metavar="N", help="number of cuts (default: 20)"
    )
    parser.add_argument(
        "--nodes",
        type=int,
        choices=[1, 3, 5],
        help="size of the cluster (default: 1, and 3 for a third of the cuts)",
    )
    return run_to_verdict(partial(_run, arguments.parse_with_seed(parser)))


def _run(args: argparse.Namespace, report: Report) -> None:
    namespaces.require_root("power cuts need root, to mount ext4 on loop devices")
    namespaces.enter(["--mount"])

    # The binary that the scripts in scripts/chaos run, which may be unoptimized.
    program = binaries.quorate_for_chaos()
    out = report.create_folder(args.out, "power-cut", args.seed)
    print(f"power-cut: {args.rounds} cuts of {program}, seed {args.seed}", flush=True)

    counts = Counts()
    try:
        _run_clusters(args, program, out, counts)
    except Failure as failure:
        # A failure before the first cut says nothing about power cuts.
        error_type = Violation if counts.cuts else Undecided
        raise error_type(f"after {counts.cuts} cuts, {failure}") from None
    finally:
        report.figures = {"seed": args.seed, **asdict(counts)}
        # A store has two copies of its index, and restores a damaged one from the other.
        report.summary = [
            (
                f"Cuts: {counts.cuts}, of which {counts.cuts_of_single_nodes} on a single node "
                f"and {counts.cuts_during_starts} during a start."
            ),
            (
                f"Acknowledged requests: {counts.acknowledged}. "
                f"Copies of an index that were restored: {counts.indexes_restored}."
            ),
            (
                f"Control: {counts.controls_dropped} of {counts.controls} "
                "unsynced writes were dropped."
            ),
        ]
        report.footer = [f"Files: {out}"]

    # A control is an unsynced write before each cut, which the cut should drop. Only a majority is
    # required, because another program's `sync` can save one now and then.
    if 2 * counts.controls_dropped <= counts.controls:
        raise Undecided("on this machine, the cuts do not drop unsynced data.")


def _run_clusters(args: argparse.Namespace, program: Path, out: Path, counts: Counts) -> None:
    for number, (size, cuts) in enumerate(
        plan.cluster_sizes_and_cuts(args.rounds, args.nodes), start=1
    ):
        random = Random(f"{args.seed}/{number}")
        rounds = plan.random_rounds(cuts, size, random)
        with temporary_processes("power-cut", logs=out / f"cluster-{number}") as processes:
            trial = Trial(program, size, processes, random, counts)
            try:
                trial.run(rounds)
            except Failure:
                trial.keep_evidence(out / "evidence")
                raise
            finally:
                trial.add_final_counts()
