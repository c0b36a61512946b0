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


@dataclass(frozen=True)
class CommandResult:
    is_ok: bool
    # Both streams.
    text: str


class Commands:
    def __init__(self, program: Path, processes: Processes, environment: dict[str, str]) -> None:
        self.program = program
        self.processes = processes
        # Commands that are killed leave their temporary files behind.
        self.environment = environment | {"TMPDIR": str(processes.folder)}
        self._numbers = itertools.count(1)

    def begin(self, *words: str) -> Process:
        """Each command has a log of its own, whose first line is the command."""
        process = self.processes.add(f"command-{next(self._numbers):03}-{words[1]}")
        process.log.write_text(f"$ quorate {' '.join(words)}\n")
        process.command = [str(self.program), *words]
        process.env = self.environment

        process.start()
        process.may_exit = True
        return process

    def finish(self, process: Process) -> CommandResult:
        self.processes.wait_until(
            f"`{' '.join(process.command[1:])}` ends", process.has_exited, 0.02, COMMAND_SECONDS_MAX
        )
        _command, _, output = process.log.read_text(errors="replace").partition("\n")
        return CommandResult(process.exit_code == 0, output.strip())

    def run(self, *words: str) -> CommandResult:
        return self.finish(self.begin(*words))

    def status(self, client_flags: list[str]) -> dict[str, Any]:
        """The report of `quorate status`, or {} during an outage.

        Unlike other commands, it gets no log, because it is polled.
        """
        command = [str(self.program), "status", "-w", "json", *client_flags]
        done = subprocess.run(
            command,
            env=self.environment,
            capture_output=True,
            text=True,
            timeout=COMMAND_SECONDS_MAX,
            check=False,
        )

        # The exit code is ignored, because it is also nonzero if the report lists problems.
        return dict(json.loads(done.stdout)) if done.stdout.strip() else {}
