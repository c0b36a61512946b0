"""The command line and the verdict."""

import argparse
import json
import os
import shutil
import subprocess
import sys
import time
import traceback
from dataclasses import asdict
from enum import IntEnum
from pathlib import Path
from random import Random

from launcher.processes import (
    ROOT,
    Failure,
    Undecided,
    exit_on_signals,
    output_of,
    temporary_processes,
)

from . import plan
from .trial import Counts, Trial

# Set to the ID of the process once it has its own mount namespace.
UNSHARED = "POWER_CUT_UNSHARED"


class Verdict(IntEnum):
    PASSED = 0
    FAILED = 1
    UNDECIDED = 2


def main(description: str) -> int:
    args = _parse(description)
    out = args.out or Path(f"quorate-chaos/power-cut-{time.strftime('%Y%m%d-%H%M%S')}-{args.seed}")
    try:
        _enter_mount_namespace()
        program = _program()
        out.mkdir(parents=True, exist_ok=True)
        if any(out.iterdir()):
            raise Undecided(f"{out} is not empty")
    except (Undecided, Failure, OSError) as error:
        print(f"UNDECIDED: {error}")
        return Verdict.UNDECIDED
    exit_on_signals()
    print(f"power-cut: {args.rounds} cuts of {program}, seed {args.seed}", flush=True)
    counts = Counts()
    verdict, reason = _judge(args, program, out, counts)
    summary = {"conclusion": verdict.name.lower(), "reason": reason, "seed": args.seed, **asdict(counts)}
    (out / "verdict.json").write_text(json.dumps(summary, indent=1))
    print(f"Cuts: {counts.cuts}, of which {counts.cuts_of_single_nodes} on a single node and {counts.cuts_during_starts} during a start.")
    print(f"Acknowledged requests: {counts.acknowledged}. Copies of an index that were restored: {counts.indexes_restored}.")
    print(f"Control: {counts.controls_dropped} of {counts.controls} unsynced writes were dropped.")
    print(f"{verdict.name}: {reason}\nFiles: {out}")
    return verdict


def _parse(description: str) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=20, metavar="N", help="number of cuts (default: 20)")
    parser.add_argument("--nodes", type=int, choices=[1, 3, 5], help="size of the cluster (default: 1, and 3 for a third of the cuts)")
    parser.add_argument("--seed", type=int, default=Random().getrandbits(32), metavar="N", help="repeats the choices of a run")
    parser.add_argument("--out", type=Path, metavar="DIR", help="for logs, verdict and evidence (default: below ./quorate-chaos)")
    args = parser.parse_args()
    if args.rounds < 1:
        parser.error("--rounds must be at least 1")
    return args


def _enter_mount_namespace() -> None:
    if os.geteuid() != 0:
        raise Undecided("power cuts need root, to mount ext4 on loop devices")
    if os.environ.get(UNSHARED) != str(os.getpid()):
        # If unshare failed after the exec, its exit code would mean that a guarantee was violated.
        output_of(["unshare", "--mount", "true"])
        os.execvpe("unshare", ["unshare", "--mount", sys.executable, "-B", *sys.argv], os.environ | {UNSHARED: str(os.getpid())})


def _program() -> Path:
    chosen = subprocess.run([ROOT / "scripts/chaos/run", "--which"], stdout=subprocess.PIPE, text=True, check=False)
    if chosen.returncode != 0:
        raise Undecided("the build failed")
    name = chosen.stdout.removesuffix("\n")
    found = shutil.which(name)
    if not found:
        raise Undecided(f"{name} is not a program")
    return Path(found).absolute()


def _judge(args: argparse.Namespace, program: Path, out: Path, counts: Counts) -> tuple[Verdict, str]:
    try:
        _run(args, program, out, counts)
    except Failure as failure:
        return Verdict.FAILED if counts.cuts else Verdict.UNDECIDED, f"after {counts.cuts} cuts, {failure}"
    except (Undecided, OSError) as error:
        return Verdict.UNDECIDED, str(error)
    except SystemExit:
        return Verdict.UNDECIDED, "interrupted; no check had failed."
    except Exception:  # noqa: BLE001 - Python's own exit code would mean that a guarantee was violated.
        return Verdict.UNDECIDED, traceback.format_exc()
    # Another program's `sync` can save a control now and then.
    if 2 * counts.controls_dropped <= counts.controls:
        return Verdict.UNDECIDED, "on this machine, the cuts do not drop unsynced data."
    return Verdict.PASSED, "all checks succeeded."


def _run(args: argparse.Namespace, program: Path, out: Path, counts: Counts) -> None:
    for number, (size, cuts) in enumerate(plan.clusters(args.rounds, args.nodes), start=1):
        random = Random(f"{args.seed}/{number}")
        rounds = plan.rounds(cuts, size, random)
        with temporary_processes("power-cut", logs=out / f"cluster-{number}") as processes:
            trial = Trial(program, size, processes, random, counts)
            try:
                trial.run(rounds)
            except Failure:
                trial.keep_evidence(out / "evidence")
                raise
            finally:
                trial.add_final_counts()
