"""Divides the budget among the sections, and decides which steps run.

Each section gets its share of the time that is left, so time that one does not need passes on to
the later ones. A step that has begun always finishes, because an aborted test has no verdict. The
budget is therefore exceeded by at most one step.

A fixed list begins with the steps that have waited longest, so consecutive runs cover all of it.

A section is a named group of tests, such as "fuzzing", and a step is one of its commands.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from .journal import Journal
from .model import Section, SectionContext, Step, StepResult
from .rotation import Rotation

PREPARATION_STEP = "preparation"


@dataclass(frozen=True)
class Schedule:
    journal: Journal
    rotation: Rotation
    folder: Path
    # Set by --complete: sections with a fixed list of steps ignore the budget, and every other
    # section runs at least one step.
    finishes_fixed_lists: bool
    execute_step: Callable[[SectionContext, Step], StepResult]
    # Saves the journal and the rotation.
    save: Callable[[], None]

    def run(self, sections: Sequence[Section]) -> None:
        for index, section in enumerate(sections):
            used_seconds = sum(
                self.journal.sections[earlier.name].seconds for earlier in sections[:index]
            )
            remaining_weight = sum(later.budget_minutes for later in sections[index:])
            remaining_seconds = self.journal.budget_seconds - used_seconds
            share_seconds = remaining_seconds * section.budget_minutes / remaining_weight
            self._run_section(section, share_seconds)

    def _run_section(self, section: Section, share_seconds: float) -> None:
        record = self.journal.sections[section.name]
        context = SectionContext(
            section.name,
            self.journal.seed,
            self.folder / section.name,
            # The name of the deliberate bug that --plant enables, or None in a normal run.
            self.journal.plant,
            lambda: share_seconds - record.seconds,
        )
        steps = section.steps(context)
        # A section returns either a fixed list of steps or an endless iterator.
        has_fixed_steps = isinstance(steps, list)
        if has_fixed_steps:
            steps = self.rotation.order_steps(section.name, steps)
            # A step's amount is its work in the section's unit, such as seeds.
            record.total = sum(step.amount or 0 for step in steps) or None

        finished_steps = {result.step for result in record.results}
        is_prepared = False
        for step in steps:
            if step.name in finished_steps:
                continue
            if not self._may_start(context, has_fixed_steps):
                break
            if not is_prepared and not self._prepare(section, context):
                break
            is_prepared = True

            result = self.execute_step(context, step)
            record.results.append(result)
            if has_fixed_steps:
                self.rotation.record_step(section.name, step)
            self.rotation.record_section(section.name)
            self.save()

            # A command that cannot run fails at once, and an endless section would repeat it
            # thousands of times.
            if result.failures and not result.amount and not has_fixed_steps:
                break

    def _may_start(self, context: SectionContext, has_fixed_steps: bool) -> bool:
        is_first_step = not self.journal.sections[context.section].results
        if self.finishes_fixed_lists and (has_fixed_steps or is_first_step):
            return True

        used_seconds = sum(record.seconds for record in self.journal.sections.values())
        # With --complete, the fixed lists may have exceeded the whole budget, so only the
        # section's own share counts.
        has_budget = self.finishes_fixed_lists or used_seconds < self.journal.budget_seconds
        return has_budget and context.seconds_left() > 0

    def _prepare(self, section: Section, context: SectionContext) -> bool:
        """Runs the section's preparation, and returns whether it succeeded.

        A failure is recorded, but a resumed run tries again: the preparation is not a test, and may
        have failed only because the network was down.
        """
        if not section.preparation:
            return True

        record = self.journal.sections[section.name]
        failures = self.execute_step(context, Step(PREPARATION_STEP, section.preparation)).failures
        record.results = [result for result in record.results if result.step != PREPARATION_STEP]
        if failures:
            record.results.append(
                StepResult(PREPARATION_STEP, amount=0, seconds=0, failures=failures)
            )
        self.save()
        return not failures
