"""The table and the verdict of a run.

A section is a named group of tests, such as "fuzzing", and the journal records their results. A
planted bug is a deliberate one, which --plant enables to show that the tests find it.
"""

from launcher.verdict import Verdict

from .journal import Journal, SectionRecord
from .model import Section


def verdict(journal: Journal) -> Verdict:
    records = journal.sections.values()
    if any(record.failures for record in records):
        return Verdict.FAILED
    # With a planted bug, a run without failures has only missed that bug, so it does not pass.
    if all(record.results for record in records) and not journal.plant:
        return Verdict.PASSED
    return Verdict.UNDECIDED


def table(journal: Journal, sections: list[Section]) -> str:
    rows = [["section", "ran", "time", "result"]]
    rows += [_table_row(section, journal.sections[section.name]) for section in sections]

    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    rows.insert(1, ["-" * width for width in widths])
    return "\n".join(f"| {' | '.join(map(str.ljust, row, widths))} |" for row in rows)


def failures(journal: Journal) -> str:
    return "".join(
        f"\n{name}: {failure}"
        for name, record in journal.sections.items()
        for failure in record.failures
    )


def conclusion(journal: Journal) -> str:
    seconds = sum(record.seconds for record in journal.sections.values())
    budget = format_duration(journal.budget_seconds)
    run_description = f"seed {journal.seed}, {format_duration(seconds)} of a budget of {budget}"
    if journal.plant:
        run_description += f", with the mistake {journal.plant}"

    failed = [name for name, record in journal.sections.items() if record.failures]
    if failed:
        return f"FAILED: {', '.join(failed)} ({run_description})"
    if journal.plant:
        return f"UNDECIDED: no section has found the mistake ({run_description})"
    if verdict(journal) == Verdict.UNDECIDED:
        return (
            f"UNDECIDED: not every section has run ({run_description}). "
            "Continue with --resume, and a larger --budget if it is used up."
        )
    return f"PASSED: nightly ({run_description})"


def format_duration(seconds: float) -> str:
    minutes, remaining_seconds = divmod(round(seconds), 60)
    return f"{minutes} min {remaining_seconds:02} s"


def _table_row(section: Section, record: SectionRecord) -> list[str]:
    progress = f"{record.amount} of {record.total}" if record.total else str(record.amount)
    result = "passed" if record.results else "NOT RUN"
    return [
        section.name,
        f"{progress} {section.unit}",
        format_duration(record.seconds),
        "FAILED" if record.failures else result,
    ]
