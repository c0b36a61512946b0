"""The ratios of scripts/bench-etcd as a bar chart in SVG."""

import math
from html import escape

from .comparison import ClusterResults, Ratio

# In pixels.
WIDTH = 860
LEFT_MARGIN, RIGHT_MARGIN, TOP_MARGIN = 340, 70, 56
ROW_HEIGHT = 26
GRID_STEPS_MAX = 10


def chart(
    baseline_title: str, baseline: ClusterResults, candidate: ClusterResults, loads: list[str]
) -> str:
    """One bar per load, for the throughput of `candidate` as a multiple of that of `baseline`."""
    ratios = {}
    for load in loads:
        baseline_rates = [result["ops_per_s"] for result in baseline.loads[load]]
        candidate_rates = [result["ops_per_s"] for result in candidate.loads[load]]
        if ratio := Ratio.between(baseline_rates, candidate_rates):
            ratios[load] = ratio

    axis_max = math.ceil(max([1.0, *(ratio.highest for ratio in ratios.values())]))
    pixels_per_unit = (WIDTH - LEFT_MARGIN - RIGHT_MARGIN) / axis_max
    bottom = TOP_MARGIN + ROW_HEIGHT * len(ratios)
    parity_x = LEFT_MARGIN + pixels_per_unit
    title = f"Operations a second: Quorate as a multiple of {baseline_title}"

    parts = [
        (
            f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {bottom + 30}" '
            'font-family="sans-serif" font-size="13" role="img">'
        ),
        f"<title>{escape(title)}</title>",
        '<rect width="100%" height="100%" fill="#fff"/>',
        f'<text x="16" y="22" font-size="15" font-weight="bold">{escape(title)}</text>',
        (
            '<text x="16" y="41" fill="#555">Bars compare the medians. '
            "Lines span the lowest and the highest round.</text>"
        ),
        *(
            _grid_line(multiple, LEFT_MARGIN + multiple * pixels_per_unit, bottom)
            for multiple in range(0, axis_max + 1, math.ceil(axis_max / GRID_STEPS_MAX))
        ),
        *(
            _bar(load, ratio, TOP_MARGIN + ROW_HEIGHT * number, pixels_per_unit)
            for number, (load, ratio) in enumerate(ratios.items())
        ),
        # Marks the ratio 1, at which both are equally fast.
        f'<path d="M{parity_x:.0f} {TOP_MARGIN}V{bottom}" stroke="#b4400f" stroke-width="2"/>',
        "</svg>\n",
    ]
    return "\n".join(parts)


def _grid_line(multiple: int, x: float, bottom: int) -> str:
    return (
        f'<path d="M{x:.0f} {TOP_MARGIN}V{bottom}" stroke="#ddd"/>'
        f'<text x="{x:.0f}" y="{bottom + 18}" text-anchor="middle">{multiple} ×</text>'
    )


def _bar(load: str, ratio: Ratio, top: int, pixels_per_unit: float) -> str:
    """One row: the load's name, its bar, a line for the range of the rounds, and the ratio."""
    text_y, middle_y = top + 17, top + 13
    bar_width = ratio.of_medians * pixels_per_unit
    lowest_x = LEFT_MARGIN + ratio.lowest * pixels_per_unit
    highest_x = LEFT_MARGIN + ratio.highest * pixels_per_unit
    return (
        f'<text x="{LEFT_MARGIN - 10}" y="{text_y}" text-anchor="end">{escape(load)}</text>'
        f'<rect x="{LEFT_MARGIN}" y="{top + 4}" width="{bar_width:.0f}" height="{ROW_HEIGHT - 8}" '
        'fill="#8fb8e0"/>'
        f'<path d="M{lowest_x:.0f} {middle_y}H{highest_x:.0f}" '
        'stroke="#123" stroke-width="2"/>'
        f'<text x="{WIDTH - 16}" y="{text_y}" text-anchor="end" font-weight="bold">'
        f"{ratio.of_medians:.1f} ×</text>"
    )
