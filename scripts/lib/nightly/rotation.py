"""Remembers which run last ran each section and test, so that the next run begins with the rest.

A section is a named group of tests, such as "fuzzing", and a step is one of its commands.
"""

import json
from collections.abc import Iterable
from dataclasses import asdict, dataclass, field
from pathlib import Path

from .model import Step


@dataclass
class Rotation:
    # Runs are numbered from 1. A resumed run keeps its number.
    run_number: int = 0
    # The number of the last run of each section, and of each "SECTION/TEST" in a fixed list.
    last_runs: dict[str, int] = field(default_factory=dict)

    def order_sections(self, names: Iterable[str]) -> list[str]:
        """Puts those first that have waited longest, and otherwise keeps the order."""
        return sorted(names, key=self._last_run)

    def order_steps(self, section: str, steps: Iterable[Step]) -> list[Step]:
        """Puts those first whose tests have waited longest, and otherwise keeps the order."""
        return sorted(
            steps, key=lambda step: sorted(map(self._last_run, _test_keys(section, step)))
        )

    def record_section(self, section: str) -> None:
        self.last_runs[section] = self.run_number

    def record_step(self, section: str, step: Step) -> None:
        self.last_runs |= dict.fromkeys(_test_keys(section, step), self.run_number)

    def save(self, path: Path) -> None:
        """Replaces the file atomically, because the run may be interrupted at any time."""
        temporary = path.with_suffix(".new")
        temporary.write_text(json.dumps(asdict(self), indent=1))
        temporary.replace(path)

    def _last_run(self, key: str) -> int:
        return self.last_runs.get(key, 0)


def load_rotation(path: Path) -> Rotation:
    return Rotation(**json.loads(path.read_text())) if path.exists() else Rotation()


def _test_keys(section: str, step: Step) -> list[str]:
    return [f"{section}/{test}" for test in step.tests or [step.name]]
