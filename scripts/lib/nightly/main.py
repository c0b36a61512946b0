"""The command line of `scripts/test nightly`.

A section is a named group of tests, such as "fuzzing", and a step is one of its commands.
The journal is the saved record of a run, from which --resume continues it.
"""

import argparse
import fcntl
import hashlib
import os
import re
import secrets
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager

from launcher.arguments import one_of
from launcher.processes import ROOT, Failure, exit_on_signals, log_progress
from launcher.verdict import Verdict

from . import journal, report
from .execution import execute
from .journal import Journal, SectionRecord
from .rotation import Rotation, load_rotation
from .schedule import Schedule
from .sections import PLANTED_LEAK, SECTIONS, SIMULATION_BINARY, TARGET_DIR

DESCRIPTION = (
    "Runs the long forms of the tests, and prints a table of what has run and what has failed.\n\n"
    "Each section gets a share of the budget. Builds do not count, "
    "and a step that has begun is finished.\n"
    "A run begins with what earlier runs have left out, according to "
    "target/nightly-rotation.json. Most sections need root,\n"
    "Docker or micromamba; with CI=true, missing Debian packages are installed. "
    "Logs, failing plans and the journal are in\n"
    "target/nightly, and those of the run before it in target/nightly.previous.\n"
    "Exit code: 0 if all sections passed, 1 if one failed, 2 if one did not run."
)
RUN_FOLDER = TARGET_DIR / "nightly"
JOURNAL_FILE = RUN_FOLDER / "journal.json"
ROTATION_FILE = TARGET_DIR / "nightly-rotation.json"
DEFAULT_BUDGET_SECONDS = 150 * 60
BUDGET_SECONDS_MAX = 7 * 24 * 3600
SECONDS_BY_UNIT = {"h": 3600, "m": 60, "s": 1}


def main() -> int:
    args = _parse_arguments()
    exit_on_signals()

    try:
        if not shutil.which("cargo-nextest"):
            raise Failure("cargo-nextest is missing: run cargo install --locked cargo-nextest")
        with _exclusive_run_lock():
            if subprocess.run([ROOT / "scripts/test", "setup", "build"], check=False).returncode:
                raise Failure("the tests cannot be built")
            rotation = _read_rotation()
            run = _resume_run(args) if args.resume else _create_run(args, rotation)
            return _run_and_report(run, rotation, args.complete)
    except (Failure, OSError) as error:
        print(f"UNDECIDED: {error}")
        return Verdict.UNDECIDED


@contextmanager
def _exclusive_run_lock() -> Iterator[None]:
    """Steps inherit the lock, so a step that has outlived a killed run still blocks a new run."""
    TARGET_DIR.mkdir(exist_ok=True)
    with (TARGET_DIR / "nightly.lock").open("w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise Failure(
                f"another nightly run, or a process that it started, still has {lock.name} open"
            ) from None
        os.set_inheritable(lock.fileno(), True)
        yield


def _run_and_report(run: Journal, rotation: Rotation, finishes_fixed_lists: bool) -> int:
    def save() -> None:
        run.save(JOURNAL_FILE)
        rotation.save(ROTATION_FILE)

    sections_by_name = {section.name: section for section in SECTIONS}
    sections = [sections_by_name[name] for name in run.sections]
    log_progress(f"seed {run.seed}, budget {report.format_duration(run.budget_seconds)}")
    save()
    os.environ.setdefault("QUORATE_BINARY", str(TARGET_DIR / "ci/quorate"))

    try:
        # A section has either a fixed list of steps or an endless series. With
        # `finishes_fixed_lists`, the former kind ignores the budget.
        Schedule(run, rotation, RUN_FOLDER, finishes_fixed_lists, execute, save).run(sections)
        verdict = report.verdict(run)
        conclusion = report.conclusion(run)
    except SystemExit:
        verdict = Verdict.UNDECIDED
        conclusion = "UNDECIDED: interrupted. Continue with --resume."

    summary = f"{report.table(run, sections)}\n{report.failures(run)}\n\n{conclusion}\n"
    (RUN_FOLDER / "summary.md").write_text(summary)
    print(f"\n{summary}", end="")
    return verdict


def _read_rotation() -> Rotation:
    try:
        return load_rotation(ROTATION_FILE)
    except (ValueError, TypeError) as error:
        raise Failure(f"cannot read {ROTATION_FILE} ({error!r}): delete it") from None


def _resume_run(args: argparse.Namespace) -> Journal:
    try:
        run = journal.load(JOURNAL_FILE)
    except (OSError, ValueError, LookupError, TypeError, AttributeError) as error:
        raise Failure(
            f"cannot read {JOURNAL_FILE} ({error!r}): begin a new run without --resume"
        ) from None

    if run.code != _hash_code_under_test():
        raise Failure("the code has changed since the last run: begin a new one without --resume")
    if args.seed not in (None, run.seed) or args.plant not in (None, run.plant):
        raise Failure(
            "--seed or --plant differs from the last run: "
            "leave them out, or begin a new run without --resume"
        )

    run.budget_seconds = args.budget or run.budget_seconds
    requested_sections = args.sections or (
        [section.name for section in SECTIONS] if args.complete else []
    )
    for name in requested_sections:
        run.sections.setdefault(name, SectionRecord())
    return run


def _require_known_planted_bug(name: str) -> None:
    """Fails unless the simulation knows the name that was given to --plant.

    Otherwise a misspelled name would fail the run, which looks as if the bug had been found.
    """
    simulation = subprocess.run(
        [SIMULATION_BINARY, "run", "0", "--seconds", "0", "--json", "--plant", name],
        capture_output=True,
        text=True,
        check=False,
    )
    # A run prints its JSON whether or not it passes, so no output means a refused flag.
    if not simulation.stdout:
        raise Failure(f"--plant: {simulation.stderr.partition(os.linesep)[0]}")


def _create_run(args: argparse.Namespace, rotation: Rotation) -> Journal:
    if args.plant and args.plant != PLANTED_LEAK:
        _require_known_planted_bug(args.plant)

    if RUN_FOLDER.exists():
        previous = RUN_FOLDER.with_suffix(".previous")
        shutil.rmtree(previous, ignore_errors=True)
        RUN_FOLDER.rename(previous)
    RUN_FOLDER.mkdir()

    seed = secrets.randbits(31) if args.seed is None else args.seed
    names = [
        section.name for section in SECTIONS if section.name in args.sections or not args.sections
    ]
    rotation.run_number += 1
    records = {name: SectionRecord() for name in rotation.order_sections(names)}
    return Journal(
        _hash_code_under_test(), seed, args.plant, args.budget or DEFAULT_BUDGET_SECONDS, records
    )


def _hash_code_under_test() -> str:
    """A hash of the programs under test and, in a git checkout, of all tracked files."""
    digest = hashlib.sha256()
    for program in [
        os.environ.get("QUORATE_BINARY") or TARGET_DIR / "ci/quorate",
        SIMULATION_BINARY,
    ]:
        with open(shutil.which(program) or program, "rb") as file:
            while block := file.read(1 << 20):
                digest.update(block)

    for command in ["git rev-parse HEAD", "git diff HEAD"]:
        git = subprocess.run(command, shell=True, cwd=ROOT, capture_output=True, check=False)
        digest.update(git.stdout)
    return digest.hexdigest()


def _parse_arguments() -> argparse.Namespace:
    section_help = "".join(f"\n  {section.name:15} {section.description}" for section in SECTIONS)
    parser = argparse.ArgumentParser(
        prog="scripts/test nightly",
        description=DESCRIPTION,
        epilog=f"sections:{section_help}",
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )

    add = parser.add_argument
    add(
        "sections",
        nargs="*",
        metavar="SECTION",
        type=one_of([section.name for section in SECTIONS]),
        help="run only these sections (default: all)",
    )
    add(
        "--budget",
        type=parse_budget,
        metavar="TIME",
        help="such as 90s, 20m or 1h30m (default: 2h30m)",
    )
    add("--seed", type=int, metavar="N", help="repeats the choices of a run (default: random)")
    add(
        "--resume",
        action="store_true",
        help="continue the last run of this code; finished steps keep their results",
    )
    add(
        "--complete",
        action="store_true",
        help="run every test and drill of the fixed lists, even beyond the budget",
    )
    add(
        "--plant",
        metavar="NAME",
        help="enable a mistake of tests/support/planted in the sections sim…, "
        f"or `{PLANTED_LEAK}` in ten-years; such a run never passes",
    )
    return parser.parse_intermixed_args()


def parse_budget(text: str) -> int:
    """Converts a duration such as "1h30m" to seconds."""
    compact = text.replace(" ", "").lower().replace("min", "m")
    if not re.fullmatch(r"([0-9]{1,6}[hms]){1,3}", compact):
        raise argparse.ArgumentTypeError(
            f"{text!r} is not a time with units, such as 90s, 20m or 1h30m"
        )

    seconds = sum(
        int(number) * SECONDS_BY_UNIT[unit] for number, unit in re.findall(r"(\d+)(\w)", compact)
    )
    if not 1 <= seconds <= BUDGET_SECONDS_MAX:
        raise argparse.ArgumentTypeError(
            f"{text!r} is not between 1s and {BUDGET_SECONDS_MAX // 3600}h"
        )
    return seconds
