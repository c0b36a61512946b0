"""The budget, the resumption of a run, and its verdict.

A section is a named group of tests, and a step is one of its commands. Steps of the schedule take
simulated time.
"""

import argparse
import unittest
from itertools import count
from unittest import mock

from launcher.processes import temporary_folder
from launcher.verdict import Verdict
from nightly import journal, report
from nightly.execution import execute
from nightly.journal import Journal, SectionRecord
from nightly.main import DEFAULT_BUDGET_SECONDS, parse_budget
from nightly.model import Section, SectionContext, Step, StepResult
from nightly.rotation import load_rotation
from nightly.schedule import Schedule
from nightly.sections import SECTIONS, TESTS_PER_STEP, split_into_batches


def fixed_section(name, step_count, preparation=()):
    return Section(
        name,
        description="",
        budget_minutes=1,
        unit="drills",
        steps=lambda _: [Step(str(index), []) for index in range(step_count)],
        preparation=preparation,
    )


def endless_section(name):
    return Section(
        name,
        description="",
        budget_minutes=1,
        unit="seeds",
        steps=lambda _: (Step(str(index), []) for index in count()),
    )


class Scheduling(unittest.TestCase):
    def setUp(self):
        self.folder = self.enterContext(temporary_folder("test"))
        self.path = self.folder / "journal.json"
        self.rotation_path = self.folder / "rotation.json"
        self.executed = []
        self.failing = set()
        self.interrupted_at = None

    def execute(self, context, step):
        """Pretends to run a step, which always takes 10 s."""
        name = f"{context.section}/{step.name}"
        if name == self.interrupted_at:
            raise SystemExit
        self.executed.append(name)
        return StepResult(
            step.name, amount=1, seconds=10, failures=["broken"] if name in self.failing else []
        )

    def run_sections(self, sections, budget_seconds, finishes_fixed_lists=False):
        """Resumes the saved run, if there is one."""
        by_name = {section.name: section for section in sections}
        rotation = load_rotation(self.rotation_path)
        if self.path.exists():
            run = journal.load(self.path)
            run.budget_seconds = budget_seconds
        else:
            rotation.run_number += 1
            records = {name: SectionRecord() for name in rotation.order_sections(by_name)}
            run = Journal("code", rotation.run_number, None, budget_seconds, records)

        def save():
            run.save(self.path)
            rotation.save(self.rotation_path)

        schedule = Schedule(run, rotation, self.folder, finishes_fixed_lists, self.execute, save)
        schedule.run([by_name[name] for name in run.sections])
        return run

    def run_consecutively(self, sections, budget_seconds, run_count):
        for _ in range(run_count):
            self.run_sections(sections, budget_seconds)
            self.path.unlink()

    def test_each_run_begins_with_the_steps_that_have_waited_longest(self):
        self.run_consecutively([fixed_section("a", step_count=5)], budget_seconds=20, run_count=4)
        self.assertEqual(self.executed, ["a/0", "a/1", "a/2", "a/3", "a/4", "a/0", "a/1", "a/2"])

    def test_a_section_that_the_budget_has_not_reached_is_first_in_the_next_run(self):
        sections = [endless_section(name) for name in "abc"]
        self.run_consecutively(sections, budget_seconds=15, run_count=2)
        self.assertEqual(self.executed, ["a/0", "b/0", "c/0", "a/0"])

    def test_tests_take_turns_although_each_seed_batches_them_differently(self):
        batches_by_seed = {1: ["ab", "cd", "ef"], 2: ["ab", "ce", "df"], 3: ["ac", "be", "df"]}

        def steps(context):
            batches = batches_by_seed[context.run_seed]
            return [Step(str(index), [], tests=list(tests)) for index, tests in enumerate(batches)]

        section = Section("a", description="", budget_minutes=1, unit="tests", steps=steps)
        self.run_consecutively([section], budget_seconds=10, run_count=3)
        self.assertEqual(self.executed, ["a/0", "a/1", "a/2"])

    def test_unused_time_passes_on_to_later_sections(self):
        run = self.run_sections(
            [fixed_section("a", step_count=1), endless_section("b"), endless_section("c")],
            budget_seconds=90,
        )
        self.assertEqual([record.amount for record in run.sections.values()], [1, 4, 4])
        self.assertEqual(report.verdict(run), Verdict.PASSED)

    def test_the_table_shows_how_much_of_a_list_has_run(self):
        sections = [fixed_section("a", step_count=9), endless_section("b")]
        self.assertIn(
            "| 2 of 9 drills |",
            report.table(self.run_sections(sections, budget_seconds=40), sections),
        )

    def test_a_section_that_the_budget_does_not_reach_is_no_pass(self):
        sections = [fixed_section("a", step_count=1), endless_section("b")]
        self.assertEqual(
            report.verdict(self.run_sections(sections, budget_seconds=5)), Verdict.UNDECIDED
        )
        self.assertEqual(
            report.verdict(self.run_sections(sections, budget_seconds=20)), Verdict.PASSED
        )
        self.assertEqual(self.executed, ["a/0", "b/0"])

    def test_a_complete_run_ignores_the_budget_for_lists(self):
        self.run_sections(
            [fixed_section("a", step_count=3), endless_section("b")],
            budget_seconds=5,
            finishes_fixed_lists=True,
        )
        self.assertEqual(self.executed, ["a/0", "a/1", "a/2", "b/0"])

    def test_a_resumed_run_repeats_no_step_and_keeps_its_failures(self):
        sections = [fixed_section("a", step_count=2), endless_section("b")]
        self.failing = {"a/0"}
        self.interrupted_at = "b/1"
        self.assertRaises(SystemExit, self.run_sections, sections, budget_seconds=50)

        self.failing = set()
        self.interrupted_at = None
        self.assertEqual(
            report.verdict(self.run_sections(sections, budget_seconds=50)), Verdict.FAILED
        )
        self.assertEqual(self.executed, ["a/0", "a/1", "b/0", "b/1", "b/2"])

    def test_a_failed_preparation_fails_its_section_until_it_succeeds(self):
        sections = [fixed_section("a", step_count=1, preparation=["build"])]
        self.failing = {"a/preparation"}
        self.assertEqual(
            report.verdict(self.run_sections(sections, budget_seconds=10)), Verdict.FAILED
        )

        self.failing = set()
        self.assertEqual(
            report.verdict(self.run_sections(sections, budget_seconds=10)), Verdict.PASSED
        )
        self.assertEqual(self.executed, ["a/preparation", "a/preparation", "a/0"])

    def test_a_run_that_misses_its_planted_mistake_is_no_pass(self):
        run = self.run_sections([endless_section("a")], budget_seconds=10)
        # Names a deliberate bug, which the run is expected to find.
        run.plant = "range-torn"
        self.assertEqual(report.verdict(run), Verdict.UNDECIDED)
        self.assertIn("range-torn", report.conclusion(run))

    def test_the_shares_add_up_to_the_default_budget(self):
        self.assertEqual(
            60 * sum(section.budget_minutes for section in SECTIONS), DEFAULT_BUDGET_SECONDS
        )


class Results(unittest.TestCase):
    def run_step(self, command, amount=1):
        """With `amount=None`, the amount of work done is read from the command's output."""
        folder = self.enterContext(temporary_folder("test"))
        return execute(
            SectionContext("test", run_seed=1, folder=folder, plant=None, seconds_left=lambda: 1),
            Step("step", command, amount=amount),
        )

    def test_a_failure_names_its_seeds(self):
        result = self.run_step(
            ["sh", "-c", "echo 'seed 7: a write is lost'; echo '12 seeds, 1 failed; more'; exit 1"],
            amount=None,
        )
        self.assertEqual(result.amount, 12)
        self.assertEqual(result.failures[1:], ["seed 7: a write is lost"])

    def test_an_undecided_drill_and_a_missing_program_fail(self):
        self.assertIn("has exited with 2", self.run_step(["sh", "-c", "exit 2"]).failures[0])
        self.assertIn("cannot be started", self.run_step(["./missing"]).failures[0])

    def test_a_step_that_has_done_nothing_fails(self):
        self.assertIn(
            "has not reported any work",
            self.run_step(["echo", "0 seeds, 0 failed"], amount=None).failures[0],
        )

    def test_having_no_open_plans_is_no_failure(self):
        folder = self.enterContext(temporary_folder("test"))
        context = SectionContext("test", 1, folder, plant=None, seconds_left=lambda: 1)
        section = next(section for section in SECTIONS if section.name == "open-plans")
        with mock.patch("nightly.sections.ROOT", folder):
            [step] = section.steps(context)

        result = self.run_step(["echo", "0 plans, 0 failed"], step.amount)
        self.assertEqual((result.amount, result.failures), (0, []))


class Batches(unittest.TestCase):
    def test_a_test_in_containers_runs_alone(self):
        others = [f"test(=console::{index})" for index in range(TESTS_PER_STEP + 1)]
        container_test = "test(=containers::chaos)"
        self.assertEqual(
            split_into_batches([others[0], container_test, *others[1:]]),
            [others[:-1], [container_test], others[-1:]],
        )


class Budget(unittest.TestCase):
    def test_a_budget_needs_units_and_must_be_in_range(self):
        self.assertEqual(
            [parse_budget(text) for text in ["90s", "20m", "20 min", "1H30m"]],
            [90, 1200, 1200, 5400],
        )
        for text in ["", "20", "0s", "-1m", "1.5h", "999h"]:
            self.assertRaises(argparse.ArgumentTypeError, parse_budget, text)
