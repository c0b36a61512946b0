"""Divides the budget among the sections, and decides which steps run.

Each section gets its share of the time that is left, so time that one does not need passes on to
the later ones. A step that has begun always finishes, because an aborted test has no verdict. The
budget is therefore exceeded by at most one step.

A section is a named group of tests, such as "fuzzing", and a step is one of its commands.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from .journal import Journal
from .model import Section, SectionContext, Step, StepResult

PREPARATION = "preparation"


@dataclass(frozen=True)
class Schedule:
    journal: Journal
    folder: Path
    # If true, sections with a fixed list of steps ignore the budget, and every other section runs
    # at least one step.
    is_complete: bool
    execute: Callable[[SectionContext, Step], StepResult]
    save: Callable[[], None]

    def run(self, sections: Sequence[Section]) -> None:
        for index, section in enumerate(sections):
            used = sum(self.journal.sections[earlier.name].seconds for earlier in sections[:index])
            minutes = sum(later.minutes for later in sections[index:])
            share_seconds = (self.journal.budget_seconds - used) * section.minutes / minutes
            self._run_section(section, share_seconds)

    def _run_section(self, section: Section, share_seconds: float) -> None:
        record = self.journal.sections[section.name]
        context = SectionContext(
            section.name,
            self.journal.seed,
            self.folder / section.name,
            self.journal.plant,
            lambda: share_seconds - record.seconds,
        )
        steps = section.steps(context)
        if isinstance(steps, list):
            record.total = sum(step.amount or 0 for step in steps) or None

        done = {result.step for result in record.results}
        is_prepared = False
        for step in steps:
            if step.name in done:
                continue
            if not self._may_start(context, isinstance(steps, list)):
                break
            if not is_prepared and not self._prepare(section, context):
                break
            is_prepared = True

            result = self.execute(context, step)
            record.results.append(result)
            self.save()

            # A command that cannot run fails at once, and an endless section would repeat it
            # thousands of times.
            if result.failures and not result.amount and not isinstance(steps, list):
                break

    def _may_start(self, context: SectionContext, is_list: bool) -> bool:
        is_first = not self.journal.sections[context.section].results
        if self.is_complete and (is_list or is_first):
            return True

        used = sum(record.seconds for record in self.journal.sections.values())
        # In a complete run, the fixed lists may have exceeded the whole budget, so only the
        # section's own share counts.
        has_budget = self.is_complete or used < self.journal.budget_seconds
        return has_budget and context.seconds_left() > 0

    def _prepare(self, section: Section, context: SectionContext) -> bool:
        """Runs the section's preparation, and returns whether it succeeded.

        A failure is recorded, but a resumed run tries again: the preparation is no test, and may
        only have lacked the network.
        """
        if not section.preparation:
            return True

        record = self.journal.sections[section.name]
        failures = self.execute(context, Step(PREPARATION, section.preparation)).failures
        record.results = [result for result in record.results if result.step != PREPARATION]
        if failures:
            record.results.append(StepResult(PREPARATION, 0, 0, failures))
        self.save()
        return not failures
