"""The command line, the rounds and the verdict."""

import argparse
import json
import shutil
import time
import traceback
from dataclasses import dataclass, field
from enum import IntEnum
from pathlib import Path
from random import Random

from launcher import binaries
from launcher.minio import Minio
from launcher.processes import Failure, exit_on_signals, say, temporary_processes

from . import plan
from .commands import Commands
from .ledger import Ledger
from .pair import DRILLS, Pair

SOURCES = ["cluster", "archive"]


class Verdict(IntEnum):
    PASSED = 0
    FAILED = 1
    UNDECIDED = 2


@dataclass
class Progress:
    # The drills that have begun.
    drills: list[str] = field(default_factory=list)
    ledger: Ledger = field(default_factory=Ledger)


def main(description: str) -> int:
    args = _parse(description)
    out = args.out or Path(f"quorate-chaos/failover-{time.strftime('%Y%m%d-%H%M%S')}-{args.seed}")
    try:
        program, minio = binaries.quorate_for_chaos(), binaries.minio()
        out.mkdir(parents=True, exist_ok=True)
        if any(out.iterdir()):
            raise Failure(f"{out} is not empty")
    except (Failure, OSError) as error:
        print(f"UNDECIDED: {error}")
        return Verdict.UNDECIDED
    exit_on_signals()
    print(f"failover: {args.rounds} drills of {program}, --nodes {args.nodes} --source {args.source} --seed {args.seed}", flush=True)
    progress = Progress()
    verdict, reason = _judge(args, program, minio, out, progress)
    acknowledged = progress.ledger.acknowledged
    summary = {"conclusion": verdict.name.lower(), "reason": reason, "seed": args.seed, "source": args.source}
    (out / "verdict.json").write_text(json.dumps(summary | {"drills": progress.drills, "acknowledged": acknowledged}, indent=1))
    # The verdict is the last line, so the evidence comes before it.
    headline, _, evidence = reason.strip().partition("\n")
    if evidence:
        print(f"{headline}\n{evidence}")
    print(f"Drills: {len(progress.drills)}. Acknowledged requests: {acknowledged}. Files: {out}")
    print(f"{verdict.name}: {headline.removesuffix(':')}")
    return verdict


def _parse(description: str) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=8, metavar="N", help="number of drills (default: 8)")
    parser.add_argument("--drills", type=_drills, default=list(DRILLS), metavar="A,B", help=f"some of {', '.join(DRILLS)}")
    parser.add_argument("--nodes", type=int, choices=[1, 3], default=3, help="size of each cluster (default: 3)")
    parser.add_argument("--source", choices=SOURCES, help="what the standby follows (default: the seed decides)")
    parser.add_argument("--seed", type=int, default=Random().getrandbits(32), metavar="N", help="repeats the choices of a run")
    parser.add_argument("--out", type=Path, metavar="DIR", help="for logs, verdict and evidence (default: below ./quorate-chaos)")
    args = parser.parse_args()
    if args.rounds < 1:
        parser.error("--rounds must be at least 1")
    args.source = args.source or SOURCES[args.seed % len(SOURCES)]
    return args


def _drills(text: str) -> list[str]:
    names = text.split(",")
    for name in names:
        if name not in DRILLS:
            raise argparse.ArgumentTypeError(f"{name!r} is none of {', '.join(DRILLS)}")
    return names


def _judge(args: argparse.Namespace, program: Path, minio: Path, out: Path, progress: Progress) -> tuple[Verdict, str]:
    try:
        _run(args, program, minio, out, progress)
    except Failure as failure:
        if not progress.drills:
            return Verdict.UNDECIDED, f"before the first drill, {failure}"
        return Verdict.FAILED, f"in drill {len(progress.drills)} ({progress.drills[-1]}), {failure}"
    except SystemExit:
        return Verdict.UNDECIDED, "interrupted; no check had failed."
    except Exception as error:  # noqa: BLE001 - Python's own exit code would mean that a guarantee was violated.
        return Verdict.UNDECIDED, f"{error!r}\n{traceback.format_exc()}"
    return Verdict.PASSED, "all checks succeeded."


def _run(args: argparse.Namespace, program: Path, minio_program: Path, out: Path, progress: Progress) -> None:
    with temporary_processes("failover", logs=out) as processes:
        minio = Minio(minio_program, processes)
        commands = Commands(program, processes, minio.environment())
        pair = Pair(commands, minio, args.nodes, args.source == "archive", progress.ledger, Random(f"{args.seed}/load"))
        try:
            minio.start()
            with pair.load.running():
                pair.load.start()
                pair.begin()
                for name in plan.rounds(args.rounds, args.drills, Random(args.seed)):
                    progress.drills.append(name)
                    _run_drill(pair, name, len(progress.drills), args.seed)
        except Failure:
            # Files must not change while they are copied.
            processes.close()
            shutil.copytree(processes.folder, out / "evidence", ignore=shutil.ignore_patterns("*.reserve", "*.log"))
            raise


def _run_drill(pair: Pair, name: str, number: int, seed: int) -> None:
    random, began = Random(f"{seed}/{number}"), time.monotonic()
    if fault := plan.disturb(pair, random):
        say(f"   {fault}")
    pair.wait_for_writes()
    remark = DRILLS[name](pair, random)
    pair.settle()
    say(f"{number}. {name} in {time.monotonic() - began:.0f} s: {remark}; {pair.primary.name} is the primary")
