"""Runs the command of a step, and reads its result from the exit code and the log.

A section is a named group of tests, such as "fuzzing", and a step is one of its commands.
"""

import os
import re
import shlex
import signal
import subprocess
import time
from contextlib import suppress
from pathlib import Path

from launcher.processes import ROOT, TERMINATE_SECONDS_MAX, log_progress

from .model import SectionContext, Step, StepResult

# This timeout only ends a step that hangs. The longest steps are first builds.
STEP_SECONDS_MAX = 3600
PROGRESS_SECONDS = 60
# A summary such as "12 seeds, 1 failed". The first number is the amount of work.
SUMMARY_LINE = re.compile(r"^\s*(\d+) \w+, \d+ failed", re.MULTILINE)
# The lines in which the simulation, nextest and the chaos scripts name a failure.
FAILURE_LINE = re.compile(
    r"^(?:seed \d+: |\S+\.json: | +(?:FAIL|TIMEOUT|SIG[A-Z]+) \["
    r"|FAILED|UNDECIDED|[Ee]rror: |\[\d+ left\] .*FAILED$).*",
    re.MULTILINE,
)
LINE_LENGTH_MAX = 200


def execute(context: SectionContext, step: Step) -> StepResult:
    context.folder.mkdir(parents=True, exist_ok=True)
    log = context.folder / f"{step.name}.log"
    title = f"{context.section}: {step.name}"
    log_progress(title)

    began = time.monotonic()
    problem = _run_command(step, log, title)
    result = read_result(step, log, problem, time.monotonic() - began)

    for failure in result.failures:
        log_progress(f"  {failure}")
    return result


def read_result(step: Step, log: Path, problem: str | None, seconds: float) -> StepResult:
    """`problem` says how the command has failed, and is None if it has exited with 0."""
    output = log.read_text(errors="replace")
    # The amount of work, such as a number of seeds. If the step does not declare it, the command
    # must print it.
    amount = step.amount
    if amount is None:
        counts = SUMMARY_LINE.findall(output)
        amount = int(counts[-1]) if counts else 0
        if not amount:
            problem = problem or "has not reported any work"
    if not problem:
        return StepResult(step.name, amount, seconds, [])

    details = dict.fromkeys(line.strip()[:LINE_LENGTH_MAX] for line in FAILURE_LINE.findall(output))
    summary = f"step {step.name} {problem}; see {os.path.relpath(log, ROOT)}"
    return StepResult(step.name, amount, seconds, [summary, *details])


def _run_command(step: Step, log: Path, title: str) -> str | None:
    """Runs the command, and returns what went wrong, or None if it succeeded.

    The first line of the log is the command that repeats the step.
    """
    command = [str(word) for word in step.command]
    variables = [f"{name}={value}" for name, value in step.env.items()]
    log.write_text(f"$ {shlex.join([*variables, *command])}\n")

    with log.open("ab") as output:
        try:
            child = subprocess.Popen(
                command,
                cwd=ROOT,
                env={**os.environ, **step.env},
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
                # The step inherits the lock file that excludes other nightly runs.
                close_fds=False,
            )
        except OSError as error:
            return f"cannot be started: {error}"

    try:
        return _wait_with_progress(child, title)
    finally:
        _kill_process_group(child)


def _wait_with_progress(child: subprocess.Popen[bytes], title: str) -> str | None:
    for waited_seconds in range(PROGRESS_SECONDS, STEP_SECONDS_MAX + 1, PROGRESS_SECONDS):
        try:
            code = child.wait(PROGRESS_SECONDS)
        except subprocess.TimeoutExpired:
            log_progress(f"{title} has been running for {waited_seconds // 60} min")
        else:
            return f"has exited with {code}" if code else None
    return f"has not finished within {STEP_SECONDS_MAX // 60} min"


def _kill_process_group(child: subprocess.Popen[bytes]) -> None:
    """Kills the process group, after giving scripts time to remove their mounts and containers."""
    with suppress(ProcessLookupError):
        os.killpg(child.pid, signal.SIGTERM)
        with suppress(subprocess.TimeoutExpired):
            child.wait(TERMINATE_SECONDS_MAX)
        os.killpg(child.pid, signal.SIGKILL)
    child.wait()
