"""Sections, their steps, and the results of steps.

A section is a named group of tests, such as "fuzzing", and a step is one of its commands.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from random import Random


@dataclass(frozen=True)
class Step:
    """One command, which passes if it exits with 0.

    An interrupted run is resumed with the step that did not finish.
    """

    # Unique within its section, and equal in all runs with the same seed.
    name: str
    command: Sequence[str | Path]
    env: Mapping[str, str] = field(default_factory=dict)
    # The amount of work in the step, in `Section.unit`. If it is None, the command must print it in
    # a line such as "12 seeds, 1 failed".
    amount: int | None = 1
    # The tests in the step, if they depend on the seed. Otherwise its name identifies them.
    tests: Sequence[str] = ()


@dataclass(frozen=True)
class SectionContext:
    """What a section needs to make its steps."""

    section: str
    run_seed: int
    # For logs, the inputs of failed simulations, and other evidence.
    folder: Path
    # The name of the deliberate bug that the simulation enables, or None in a normal run.
    plant: str | None
    seconds_left: Callable[[], float]

    def seed(self, step: str | int) -> int:
        """A seed for one step, derived from the run's. It has 31 bits, the limit of some tests."""
        return Random(f"{self.run_seed}/{self.section}/{step}").getrandbits(31)


@dataclass(frozen=True)
class Section:
    name: str
    description: str
    # The section's share of the default budget.
    budget_minutes: int
    # What the section counts in the table, such as "tests" or "seeds".
    unit: str
    # Returns a list if the section has a fixed amount of work, and otherwise an endless iterator.
    steps: Callable[[SectionContext], Iterable[Step]]
    # A command that builds or installs what the steps need. Its time does not count against the
    # budget.
    preparation: Sequence[str] = ()


@dataclass(frozen=True)
class StepResult:
    step: str
    # The amount of work done, in `Section.unit`.
    amount: int
    seconds: float
    # Empty if the step has passed.
    failures: list[str]
