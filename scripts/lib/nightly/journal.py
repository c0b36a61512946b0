"""The record of a run, which is saved after every step so that the run can be resumed.

A section is a named group of tests, such as "fuzzing", and a step is one of its commands.
"""

import json
from dataclasses import asdict, dataclass, field
from pathlib import Path

from .model import StepResult


@dataclass
class SectionRecord:
    """What one section has done."""

    results: list[StepResult] = field(default_factory=list)
    # The amount of work, such as a number of tests, in a section that has a fixed list of steps.
    # None if the section runs until its time is used up, or the amount is not known in advance.
    total: int | None = None

    @property
    def seconds(self) -> float:
        return sum(result.seconds for result in self.results)

    @property
    def amount(self) -> int:
        return sum(result.amount for result in self.results)

    @property
    def failures(self) -> list[str]:
        return [failure for result in self.results for failure in result.failures]


@dataclass
class Journal:
    # A hash of the code under test. Results for different code must not add up to a pass.
    code: str
    seed: int
    # The name of the deliberate bug that --plant enables, or None in a normal run.
    plant: str | None
    budget_seconds: int
    # In the order in which they run.
    sections: dict[str, SectionRecord]

    def save(self, path: Path) -> None:
        """Replaces the file atomically, because the run may be interrupted at any time."""
        temporary = path.with_suffix(".new")
        temporary.write_text(json.dumps(asdict(self), indent=1))
        temporary.replace(path)


def load(path: Path) -> Journal:
    fields = json.loads(path.read_text())
    sections = {
        name: SectionRecord([StepResult(**result) for result in record["results"]], record["total"])
        for name, record in fields.pop("sections").items()
    }
    return Journal(sections=sections, **fields)
