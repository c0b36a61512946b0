"""Which drills belong to which runbook.

A drill is the test of one runbook, and consists of one or more scenarios.
"""

from collections.abc import Callable
from dataclasses import dataclass

from .drill import Drill

Steps = Callable[[Drill], None]

# The headings of runbooks whose problem cannot be provoked on one machine, each with the reason.
UNTESTABLE_RUNBOOKS: dict[str, str] = {}


@dataclass(frozen=True)
class Scenario:
    """One cause of a runbook's problem, with a cluster of its own."""

    # The function that provokes the problem, and then follows the runbook.
    steps: Steps
    needs_root: bool
    programs: tuple[str, ...]
    # The codes of the findings whose printed commands the scenario must run.
    findings: tuple[str, ...]

    @property
    def name(self) -> str:
        return self.steps.__name__.replace("_", " ")


SCENARIOS: dict[str, list[Scenario]] = {}


def scenario(
    heading: str, *programs: str, needs_root: bool = False, findings: tuple[str, ...] = ()
) -> Callable[[Steps], Steps]:
    """Registers a function as a scenario of the runbook with this heading.

    `programs` are the tools that the scenario needs, and that a minimal system may not have.
    """

    def register(steps: Steps) -> Steps:
        SCENARIOS.setdefault(heading, []).append(Scenario(steps, needs_root, programs, findings))
        return steps

    return register
