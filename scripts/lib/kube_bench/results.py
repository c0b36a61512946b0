"""The figures of a run, as JSON and as a table."""

import json
from pathlib import Path

from launcher.processes import log_progress
from launcher.verdict import table

# A side is a column of the table: etcd, the build chosen with --against, or this tree.
THIS = "this"
SIDES = ["etcd", "against", THIS]


def format_number(value: float) -> str:
    """At least three digits, without an exponent."""
    if value >= 100 or value == int(value):
        return f"{value:,.0f}"
    if value >= 10:
        return f"{value:.1f}"
    if value >= 1:
        return f"{value:.2f}"
    return f"{value:.3f}"


class Results:
    def __init__(self, file: Path, adds: bool) -> None:
        """With `adds`, begins with the figures that an earlier run has saved in `file`."""
        self._file = file
        saved = (
            json.loads(file.read_text()) if adds and file.exists() else {"titles": {}, "rows": {}}
        )
        self.titles: dict[str, str] = saved["titles"]
        # By row, title of the figure, and side.
        self.rows: dict[str, dict[str, dict[str, float]]] = saved["rows"]

    def forget(self, row: str, side: str) -> None:
        for sides in self.rows.get(row, {}).values():
            sides.pop(side, None)

    def add(self, row: str, title: str, side: str, value: float) -> None:
        """Prints a figure, and saves all, so that an interrupted run loses none."""
        sides = self.rows.setdefault(row, {}).setdefault(title, {})
        sides[side] = value

        ratios = [
            f"{_ratio(sides, other)} × {self.titles[other]}"
            for other in sides
            if side == THIS != other and sides[other]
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
        sides = [side for side in SIDES if side in self.titles]
        others = [side for side in sides if side != THIS] if THIS in sides else []
        heading = [
            "row",
            "figure",
            *(self.titles[side] for side in sides),
            *(f"ratio to {self.titles[side]}" for side in others),
        ]

        lines = [heading]
        for row, figures in self.rows.items():
            for title, values in figures.items():
                if values:
                    cells = [
                        format_number(values[side]) if side in values else "" for side in sides
                    ]
                    lines.append([row, title, *cells, *(_ratio(values, side) for side in others)])
        return table(lines)


def _ratio(values: dict[str, float], other: str) -> str:
    return (
        format_number(values[THIS] / values[other]) if THIS in values and values.get(other) else ""
    )
