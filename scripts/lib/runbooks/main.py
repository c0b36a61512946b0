"""Chooses the drills, runs them one at a time, and prints the table.

A drill is the test of one runbook. It has a scenario for each cause of the problem that it covers.
"""

import os
import shutil
import sys
import tempfile
import time
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from launcher import arguments, binaries, namespaces
from launcher.minio import EXCLUDED_VARIABLE_PREFIXES
from launcher.network import Network
from launcher.processes import (
    Failure,
    log_progress,
    temporary_processes,
)
from launcher.verdict import Verdict, exit_code, table

from . import book, drills
from .book import Runbook
from .catalog import SCENARIOS, UNTESTABLE_RUNBOOKS, Scenario
from .drill import Drill


@dataclass(frozen=True)
class RunContext:
    quorate: Path
    # `None` unless one of the chosen drills needs root.
    network: Network | None
    env: dict[str, str]
    logs_dir: Path
    keeps_logs_of_passed_drills: bool


def main(description: str | None) -> int:
    parser = arguments.parser(description)
    parser.add_argument("--only", metavar="NAME,…", help="the runbooks to drill [default: all]")
    parser.add_argument(
        "--list",
        action="store_true",
        help="only check that each runbook and suggested command has a drill, and list them",
    )
    parser.add_argument(
        "--out",
        type=Path,
        metavar="DIR",
        help="keep the logs and commands of all drills there [default: of failed ones, in TMPDIR]",
    )
    options = parser.parse_args()

    # Imports the modules of all drills, which fills `SCENARIOS`.
    drills.register()
    runbooks = book.read()
    if mismatches := _mismatches(runbooks):
        print("\n".join(mismatches), file=sys.stderr)
        return 1

    names = options.only.split(",") if options.only else [runbook.name for runbook in runbooks]
    if unknown := set(names) - {runbook.name for runbook in runbooks}:
        parser.error(f"no runbook is named {', '.join(sorted(unknown))}: see --list")
    chosen = [
        runbook for runbook in runbooks if runbook.name in names and runbook.heading in SCENARIOS
    ]

    for heading, reason in UNTESTABLE_RUNBOOKS.items():
        print(f"{heading} has no drill: {reason}")
    if options.list:
        rows = [[runbook.name, ", ".join(_requirements([runbook]))] for runbook in chosen]
        print(table([["runbook", "needs"], *rows]))
        return 0

    return exit_code(
        partial(_run, chosen, options.out), error_label="error", error_code=Verdict.UNDECIDED
    )


def _mismatches(runbooks: list[Runbook]) -> list[str]:
    headings, registered = (
        {runbook.heading for runbook in runbooks},
        {*SCENARIOS, *UNTESTABLE_RUNBOOKS},
    )
    findings = book.findings_with_commands()
    drilled = {
        code
        for scenarios in SCENARIOS.values()
        for scenario in scenarios
        for code in scenario.findings
    }
    return [
        *(f"the runbook {heading} has no drill" for heading in sorted(headings - registered)),
        *(f"the drill {heading} has no runbook" for heading in sorted(registered - headings)),
        *(
            f"no drill runs the command of the finding {code}"
            for code in sorted(findings - drilled)
        ),
        *(f"the runbooks do not list the command of {code}" for code in sorted(drilled - findings)),
    ]


def _requirements(runbooks: list[Runbook]) -> list[str]:
    """The programs that the drills need, preceded by "root" if one of them must run as root."""
    scenarios = [scenario for runbook in runbooks for scenario in SCENARIOS[runbook.heading]]
    programs = sorted({program for scenario in scenarios for program in scenario.programs})
    if any(scenario.needs_root for scenario in scenarios):
        return ["root", *programs]
    return programs


def _run(runbooks: list[Runbook], out: Path | None) -> int:
    needs = _requirements(runbooks)
    if missing := [program for program in needs if program != "root" and not shutil.which(program)]:
        raise Failure(f"these programs are missing: {', '.join(missing)}")

    # The binary that the scripts in scripts/chaos run, which may be unoptimized.
    quorate = binaries.quorate_for_chaos()
    if "root" in needs:
        namespaces.require_root(
            "some of these drills need root, for network namespaces and loop devices: see --list"
        )
        # Restarts this script in new namespaces, with the path of the binary in its environment.
        namespaces.enter(namespaces.NETWORK_AND_MOUNTS, lambda: {"QUORATE_BINARY": quorate})

    began = time.monotonic()
    with temporary_processes("runbooks") as processes:
        network = Network(processes) if "root" in needs else None
        logs_dir = out or Path(tempfile.gettempdir()) / f"quorate-runbooks-{os.getpid()}"
        context = RunContext(
            quorate,
            network,
            _environment(quorate, processes.folder),
            logs_dir,
            keeps_logs_of_passed_drills=out is not None,
        )
        rows = [_run_drill(context, runbook) for runbook in runbooks]

    print(table([["runbook", "time", "result"], *rows]))
    passed = sum(result == "passed" for _name, _time, result in rows)
    print(
        f"\n{passed} of {len(rows)} passed, in {time.monotonic() - began:.0f} s"
        + (f". Logs: {logs_dir}" if logs_dir.exists() else "")
    )
    return 0 if passed == len(rows) else 1


def _environment(quorate: Path, folder: Path) -> dict[str, str]:
    """The environment of the drills. `quorate` on its PATH is the program under test, and it omits
    the user's variables that could direct commands to other servers.
    """
    (folder / "quorate").symlink_to(quorate)
    inherited = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith(EXCLUDED_VARIABLE_PREFIXES) and not name.lower().endswith("_proxy")
    }
    return inherited | {"PATH": f"{folder}:{inherited['PATH']}"}


def _run_drill(context: RunContext, runbook: Runbook) -> list[str]:
    """Runs all scenarios of a runbook, and returns its row of the result table."""
    began = time.monotonic()
    failures = [
        failure
        for scenario in SCENARIOS[runbook.heading]
        if (failure := _run_scenario(context, runbook, scenario))
    ]
    if not failures and (untested := runbook.untested_commands()):
        failures.append(f"the drill does not run `{'`, `'.join(untested)}`")
    return [
        runbook.name,
        f"{time.monotonic() - began:.0f} s",
        f"FAILED: {'; '.join(failures)}" if failures else "passed",
    ]


def _run_scenario(context: RunContext, runbook: Runbook, scenario: Scenario) -> str | None:
    """Returns a one-line summary of the failure, or `None` if the scenario passes."""
    log_progress(f"{runbook.name}: {scenario.name}")
    failure_summary = None
    with temporary_processes("drill", context.env) as processes:
        try:
            drill = Drill(runbook, processes, context.quorate, context.network, context.env)
            scenario.steps(drill)
            drill.check_applications()
            if missing := set(scenario.findings) - drill.followed_findings:
                raise Failure(f"it does not run the command of {', '.join(sorted(missing))}")
        except Failure as failure:
            log_progress(f"    FAILED: {failure}")
            failure_summary = f"{scenario.name}: {str(failure).splitlines()[0]}"
        if failure_summary or context.keeps_logs_of_passed_drills:
            processes.keep_logs(context.logs_dir / runbook.name / scenario.steps.__name__)
    return failure_summary
