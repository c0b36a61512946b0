"""Runs the trials of some setups and outages side by side, and compares their results.

A trial runs the clients through one outage, on either etcd or Quorate. Its setup says whether they
use a proxy and TLS. A use is one kind of call by one client, and it survives if the trial finds no
problem with it.
"""

from dataclasses import dataclass
from pathlib import Path

from launcher import binaries, namespaces
from launcher.processes import Failure, Process, Processes, log_progress
from launcher.verdict import Violation, table

from . import comparison
from .comparison import TrialResult
from .programs import SCRIPTS_LIB_DIR
from .scenarios import can_run_in_setup
from .trial import STORES, Trial


@dataclass(frozen=True)
class Matrix:
    setups: list[str]
    outages: list[str]
    clients: list[str]
    # False with --untimed, which lengthens the timeouts for a busy machine.
    is_timed: bool
    # The directory in which the clients are installed.
    clients_dir: Path
    out: Path

    def trials(self) -> list[Trial]:
        return [
            Trial(setup, outage, store)
            for outage in self.outages
            for setup in self.setups
            if can_run_in_setup(outage, setup)
            for store in STORES
        ]

    def reuse_etcd_results(self, earlier_out: Path) -> None:
        if not earlier_out.is_dir():
            raise Failure(f"{earlier_out} is not a directory")
        for trial in self.trials():
            if trial.store == "etcd" and (result := TrialResult.load(earlier_out / trial.name)):
                (self.out / trial.name).mkdir()
                result.save(self.out / trial.name)

    def run(self, processes: Processes, jobs: int) -> None:
        if not self.trials():
            raise Failure("these outages need a setup with users")

        waiting = [trial for trial in self.trials() if not self._result(trial)]
        running: dict[Trial, Process] = {}
        while waiting or running:
            if waiting and len(running) < jobs:
                trial = waiting.pop(0)
                running[trial] = self._start(trial, processes)
            processes.sleep(0.2)

            for trial in [trial for trial, process in running.items() if process.has_exited()]:
                self._report_end(trial, running.pop(trial))

    def print_and_check_results(self) -> None:
        """Prints the table. Raises for any violation, or else for any missing result."""
        rows = {outage: [outage] for outage in self.outages}
        violations = []
        for outage, row in rows.items():
            for setup in self.setups:
                on_etcd, on_quorate = (
                    self._result(Trial(setup, outage, store)) for store in STORES
                )
                if on_etcd and on_quorate:
                    violations += [
                        f"{setup}, {outage}: {text}"
                        for text in comparison.violations(on_etcd, on_quorate)
                    ]
                    row.append(_table_cell(on_etcd, on_quorate))
                else:
                    row.append("no result" if can_run_in_setup(outage, setup) else "")

        version = binaries.version_of_etcd(binaries.etcd())
        print(f"How many of the uses that survive on etcd {version} also survive on Quorate:\n")
        print(f"{table([['outage', *self.setups], *rows.values()])}\n\nFiles: {self.out}")

        if violations:
            raise Violation("\n".join(["the rules for clients are violated:", *violations]))
        if unfinished := [trial.name for trial in self.trials() if not self._result(trial)]:
            raise Failure(f"these trials have no result: {', '.join(unfinished)}")

    def _result(self, trial: Trial) -> TrialResult | None:
        return TrialResult.load(self.out / trial.name)

    def _start(self, trial: Trial, processes: Processes) -> Process:
        (self.out / trial.name).mkdir()
        process = processes.add(trial.name)
        process.log = self.out / trial.name / "trial.log"
        process.env["PYTHONPATH"] = str(SCRIPTS_LIB_DIR)

        arguments = [
            trial.name,
            str(self.out),
            str(self.clients_dir),
            "timed" if self.is_timed else "untimed",
            *self.clients,
        ]
        process.command = [
            *namespaces.python_command(namespaces.NETWORK_AND_MOUNTS),
            "-m",
            Trial.__module__,
            *arguments,
        ]

        # A trial that is killed at once would leave its members running.
        processes.cleanups.append(process.terminate)
        process.start()
        process.may_exit = True
        return process

    def _report_end(self, trial: Trial, process: Process) -> None:
        if result := self._result(trial):
            log_progress(
                f"{trial.name}: {len(result.survivors)} of {len(result.uses)} uses survive"
            )
        else:
            log_progress(f"{trial.name} has no result:\n{process.log.read_text(errors='replace')}")


def _table_cell(on_etcd: TrialResult, on_quorate: TrialResult) -> str:
    """How many of the uses that survive on etcd also survive on Quorate."""
    required = comparison.required_uses(on_etcd, on_quorate)
    return f"{sum(use in on_quorate.survivors for use in required)} of {len(required)}"
