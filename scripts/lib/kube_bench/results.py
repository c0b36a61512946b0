"""The figures of a run, as JSON and as a table.

A row is a named measurement, such as "put". It has several figures, each a number with a title.
"""

import json
from pathlib import Path

from launcher.processes import log_progress
from launcher.verdict import table

# The systems being compared, each with a column in the table: etcd, the build chosen with
# --against, and this tree.
THIS_TREE = "this"
SYSTEMS = ["etcd", "against", THIS_TREE]


def format_number(value: float) -> str:
    """Formats a number without an exponent, and a fraction with about three significant digits."""
    if value >= 100 or value == int(value):
        return f"{value:,.0f}"
    if value >= 10:
        return f"{value:.1f}"
    if value >= 1:
        return f"{value:.2f}"
    return f"{value:.3f}"


class Results:
    def __init__(self, file: Path, keeps_saved_figures: bool) -> None:
        """With `keeps_saved_figures`, begins with the figures of an earlier run in `file`."""
        self._file = file
        saved = (
            json.loads(file.read_text())
            if keeps_saved_figures and file.exists()
            else {"titles": {}, "rows": {}}
        )
        # The column heading of each system. Callers set it before they add figures of that system.
        self.titles: dict[str, str] = saved["titles"]
        # By row, title of the figure, and system.
        self.rows: dict[str, dict[str, dict[str, float]]] = saved["rows"]

    def remove_figures(self, row: str, system: str) -> None:
        for values in self.rows.get(row, {}).values():
            values.pop(system, None)

    def add(self, row: str, title: str, system: str, value: float) -> None:
        """Prints a figure, and saves all, so that an interrupted run loses none."""
        values = self.rows.setdefault(row, {}).setdefault(title, {})
        values[system] = value

        ratios = [
            f"{_ratio_to(values, other)} × {self.titles[other]}"
            for other in values
            if system == THIS_TREE and other != THIS_TREE and values[other]
        ]
        log_progress(
            f"  {title}: {format_number(value)}" + (f" ({', '.join(ratios)})" if ratios else "")
        )

        self._file.parent.mkdir(parents=True, exist_ok=True)
        self._file.write_text(
            json.dumps({"titles": self.titles, "rows": self.rows}, indent=1, ensure_ascii=False)
            + "\n"
        )

    def table(self) -> str:
        systems = [system for system in SYSTEMS if system in self.titles]
        other_systems = (
            [system for system in systems if system != THIS_TREE] if THIS_TREE in systems else []
        )
        heading = [
            "row",
            "figure",
            *(self.titles[system] for system in systems),
            *(f"ratio to {self.titles[system]}" for system in other_systems),
        ]

        lines = [heading]
        for row, figures in self.rows.items():
            for title, values in figures.items():
                if values:
                    cells = [
                        format_number(values[system]) if system in values else ""
                        for system in systems
                    ]
                    lines.append(
                        [
                            row,
                            title,
                            *cells,
                            *(_ratio_to(values, system) for system in other_systems),
                        ]
                    )
        return table(lines)


def _ratio_to(values: dict[str, float], other: str) -> str:
    """This tree's value divided by that of the system `other`, or "" if that is undefined."""
    return (
        format_number(values[THIS_TREE] / values[other])
        if THIS_TREE in values and values.get(other)
        else ""
    )
