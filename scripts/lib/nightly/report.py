"""The table and the verdict of a run."""

from launcher.verdict import Verdict

from .journal import Journal, Record
from .model import Section


def verdict(journal: Journal) -> Verdict:
    records = journal.sections.values()
    if any(record.failures for record in records):
        return Verdict.FAILED
    return (
        Verdict.PASSED
        if all(record.results for record in records) and not journal.plant
        else Verdict.UNDECIDED
    )


def table(journal: Journal, sections: list[Section]) -> str:
    rows = [["section", "ran", "time", "result"]]
    rows += [_row(section, journal.sections[section.name]) for section in sections]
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
    run = f"seed {journal.seed}, {duration(seconds)} of a budget of {duration(journal.budget_seconds)}"
    if journal.plant:
        run += f", with the mistake {journal.plant}"
    failed = [name for name, record in journal.sections.items() if record.failures]
    if failed:
        return f"FAILED: {', '.join(failed)} ({run})"
    if journal.plant:
        return f"UNDECIDED: no section has found the mistake ({run})"
    if verdict(journal) == Verdict.UNDECIDED:
        return f"UNDECIDED: not every section has run ({run}). Continue with --resume, and a larger --budget if it is used up."
    return f"PASSED: nightly ({run})"


def duration(seconds: float) -> str:
    minutes, rest = divmod(round(seconds), 60)
    return f"{minutes} min {rest:02} s"


def _row(section: Section, record: Record) -> list[str]:
    ran = f"{record.amount} of {record.total}" if record.total else str(record.amount)
    result = "passed" if record.results else "NOT RUN"
    return [
        section.name,
        f"{ran} {section.unit}",
        duration(record.seconds),
        "FAILED" if record.failures else result,
    ]
