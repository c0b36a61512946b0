"""The ratios of scripts/bench-etcd as a bar chart in SVG.

`this` is the cluster of this source tree, and `other` is etcd or another build of Quorate.
"""

import math
from html import escape

from .comparison import Ratio, Results

# In pixels: the width of the chart, the margins around the bars, and the height of a row.
WIDTH, LEFT, RIGHT, TOP, ROW = 820, 300, 70, 56, 26


def chart(other_title: str, other: Results, this: Results) -> str:
    """One bar per load, for the throughput of `this` as a multiple of that of `other`."""
    ratios = {}
    for load, rows in this.loads.items():
        other_rates = [row["ops_per_s"] for row in other.loads[load]]
        these_rates = [row["ops_per_s"] for row in rows]
        if ratio := Ratio.between(other_rates, these_rates):
            ratios[load] = ratio

    highest = math.ceil(max([1.0, *(ratio.highest for ratio in ratios.values())]))
    # The length in pixels of a bar with the ratio 1.
    unit = (WIDTH - LEFT - RIGHT) / highest
    bottom = TOP + ROW * len(ratios)
    title = f"Operations a second: Quorate as a multiple of {other_title}"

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
            _grid_line(number, LEFT + number * unit, bottom)
            for number in range(0, highest + 1, math.ceil(highest / 10))
        ),
        *(
            _bar(load, ratio, TOP + ROW * number, unit)
            for number, (load, ratio) in enumerate(ratios.items())
        ),
        # Marks the ratio 1, at which both are equally fast.
        f'<path d="M{LEFT + unit:.0f} {TOP}V{bottom}" stroke="#b4400f" stroke-width="2"/>',
        "</svg>\n",
    ]
    return "\n".join(parts)


def _grid_line(number: int, x: float, bottom: int) -> str:
    return (
        f'<path d="M{x:.0f} {TOP}V{bottom}" stroke="#ddd"/>'
        f'<text x="{x:.0f}" y="{bottom + 18}" text-anchor="middle">{number} ×</text>'
    )


def _bar(load: str, ratio: Ratio, top: int, unit: float) -> str:
    return (
        f'<text x="{LEFT - 10}" y="{top + 17}" text-anchor="end">{escape(load)}</text>'
        f'<rect x="{LEFT}" y="{top + 4}" width="{ratio.of_medians * unit:.0f}" height="{ROW - 8}" '
        'fill="#8fb8e0"/>'
        f'<path d="M{LEFT + ratio.lowest * unit:.0f} {top + 13}H{LEFT + ratio.highest * unit:.0f}" '
        'stroke="#123" stroke-width="2"/>'
        f'<text x="{WIDTH - 16}" y="{top + 17}" text-anchor="end" font-weight="bold">'
        f"{ratio.of_medians:.1f} ×</text>"
    )
