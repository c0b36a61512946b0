"""Runs Quorate's command line, as an operator does."""

import itertools
import json
import subprocess
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from launcher.processes import Process, Processes

# Far above the 15 s after which a promotion gives up.
COMMAND_SECONDS_MAX = 90
POLL_SECONDS = 0.02


@dataclass(frozen=True)
class CommandResult:
    is_ok: bool
    # Standard output and standard error together.
    text: str


class Commands:
    def __init__(self, program: Path, processes: Processes, environment: dict[str, str]) -> None:
        self.program = program
        self.processes = processes
        # Killed commands leave temporary files behind, so these go to the folder of this run.
        self.environment = environment | {"TMPDIR": str(processes.folder)}
        self._command_numbers = itertools.count(1)

    def start(self, *words: str) -> Process:
        """Starts a command without waiting. It gets its own log, which begins with the command."""
        # The commands have two words, such as `standby promote`. The second names the log.
        subcommand = words[1]
        process = self.processes.add(f"command-{next(self._command_numbers):03}-{subcommand}")
        process.log.write_text(f"$ quorate {' '.join(words)}\n")
        process.command = [str(self.program), *words]
        process.env = self.environment

        process.start()
        process.may_exit = True
        return process

    def wait_for_result(self, process: Process) -> CommandResult:
        self.processes.wait_until(
            f"`{' '.join(process.command[1:])}` ends",
            process.has_exited,
            POLL_SECONDS,
            COMMAND_SECONDS_MAX,
        )
        _command, _, output = process.log.read_text(errors="replace").partition("\n")
        return CommandResult(process.exit_code == 0, output.strip())

    def run(self, *words: str) -> CommandResult:
        return self.wait_for_result(self.start(*words))

    def status(self, client_flags: list[str]) -> dict[str, Any]:
        """The report of `quorate status`, or {} during an outage.

        Unlike other commands, it gets no log, because it is polled.
        """
        command = [str(self.program), "status", "-w", "json", *client_flags]
        completed = subprocess.run(
            command,
            env=self.environment,
            capture_output=True,
            text=True,
            timeout=COMMAND_SECONDS_MAX,
            check=False,
        )

        # The exit code is ignored, because it is also nonzero if the report lists problems.
        return dict(json.loads(completed.stdout)) if completed.stdout.strip() else {}
