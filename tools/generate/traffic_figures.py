"""Summarise the traffic simulator's results in a Markdown table and a plot.

Usage: python tools/traffic --json | python tools/generate/traffic_figures.py PLOT.svg
"""

import json
import math
import sys
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # the packages of tools/

from traffic.results import TOLERANCE
from traffic.scenarios import SCENARIOS

Row = dict[str, Any]
"""One line of the simulator's output."""
SHOWN = {"servers": 4, "clients": 50, "routing": "keys"}
"""The setup whose own figures are in the table."""
MEASURES = {"failed": "Failed calls", "p99_s": "p99 of successful calls"}
ROUTINGS = {
    "plain": ("#2563eb", "without keys"),
    "keys": ("#ea580c", "with keys"),
    "xds": ("#111827", "by weights alone (xDS)"),
}
LEFT, TOP, PANEL, UNIT, LINE = 290, 56, 270, 200, 28
"""Pixels; UNIT is the width of a ratio of 1."""
RATIO_MAX = 1.25
"""The plot shows higher ratios at this one."""


def ratio(row: Row, measure: str) -> float | None:
    """Return the figure of the defaults divided by the baseline's; None if both are 0."""
    ours, baseline = row[measure]["defaults"], row[measure]["baseline"]
    if baseline:
        return float(ours / baseline)
    return math.inf if ours else None


def table(scenarios: dict[str, list[Row]]) -> str:
    """Return a line of Markdown for each scenario."""
    lines = [
        "| Scenario | Load | Failed calls, % | Worst ratio | p99, ms | Worst ratio |",
        "| --- | ---: | ---: | ---: | ---: | ---: |",
    ]
    for name, rows in scenarios.items():
        shown = next((row for row in rows if SHOWN.items() <= row.items()), rows[0])
        cells = [SCENARIOS[name].title, f"{SCENARIOS[name].load:.0%}"]
        for measure, scale, digits in (("failed", 100 / shown["calls"], 1), ("p99_s", 1000, 0)):
            ratios = [each for row in rows if (each := ratio(row, measure)) is not None]
            cells.append(" / ".join(f"{n * scale:,.{digits}f}" for n in shown[measure].values()))
            cells.append(f"{max(ratios):.2f}".replace("inf", "∞") if ratios else "")
        lines.append(f"| {' | '.join(cells)} |")
    return "\n".join(lines)


def _text(x: float, y: float, text: str, anchor: str = "middle", colour: str = "black") -> str:
    return f'<text x="{x:g}" y="{y:g}" text-anchor="{anchor}" fill="{colour}">{text}</text>'


def _panel(scenarios: dict[str, list[Row]], measure: str, left: int) -> list[str]:
    height = LINE * len(scenarios)
    parts = [_text(left, TOP - 10, f"{MEASURES[measure]}, defaults / baseline", "start")]
    for mark, colour in ((0, "#d1d5db"), (0.5, "#d1d5db"), (1, "#6b7280"), (TOLERANCE, "#dc2626")):
        x = left + mark * UNIT
        parts.append(f'<path d="M{x:g} {TOP}v{height}" stroke="{colour}"/>')
        parts.append(_text(x, TOP + height + 16, f"{mark:g}"))
    for line, rows in enumerate(scenarios.values()):
        for row in rows:
            if (found := ratio(row, measure)) is not None:
                x = left + min(found, RATIO_MAX) * UNIT
                y = TOP + LINE * line + 7 * (1 + list(ROUTINGS).index(row["routing"]))
                colour = ROUTINGS[row["routing"]][0]
                parts.append(f'<circle cx="{x:.1f}" cy="{y}" r="3" fill="{colour}" opacity=".6"/>')
    return parts


def plot(scenarios: dict[str, list[Row]]) -> str:
    """Return an SVG image with a dot for each setup and measure."""
    parts = ['<rect width="100%" height="100%" fill="white"/>']
    for place, (colour, label) in enumerate(ROUTINGS.values()):
        parts.append(_text(LEFT + 130 * place, 20, f"&#9679; {label}", "start", colour))
    for line, name in enumerate(scenarios):
        title = f"{SCENARIOS[name].title}, {SCENARIOS[name].load:.0%}"
        y = TOP + LINE * line
        if line % 2 == 0:
            parts.append(f'<rect y="{y}" width="100%" height="{LINE}" fill="#f3f4f6"/>')
        parts.append(_text(LEFT - 12, y + 18, title, "end"))
    for place, measure in enumerate(MEASURES):
        parts += _panel(scenarios, measure, LEFT + PANEL * place)
    size = f'width="{LEFT + 2 * PANEL}" height="{TOP + LINE * len(scenarios) + 26}"'
    head = f'<svg xmlns="http://www.w3.org/2000/svg" {size} font-family="sans-serif"'
    return f'{head} font-size="12">{"".join(parts)}</svg>\n'


def main() -> None:
    """Read the results from standard input."""
    if len(sys.argv) != 2 or sys.argv[1].startswith("-"):
        sys.exit(__doc__)
    scenarios: dict[str, list[Row]] = {}
    for row in map(json.loads, sys.stdin):
        scenarios.setdefault(row["scenario"], []).append(row)
    if not scenarios:
        sys.exit("standard input has no results")
    Path(sys.argv[1]).write_text(plot(scenarios), encoding="utf-8")
    print(table(scenarios))


if __name__ == "__main__":
    main()
