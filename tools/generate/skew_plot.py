"""Plot the simulated load of five servers whose keys are popular by Zipf's law.

Usage: python tools/generate/skew_plot.py > docs/images/skew.svg
"""

import sys
from pathlib import Path
from random import Random

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # the packages of tools/

from traffic.keyed import KeyedCluster
from traffic.skew import Skew

SKEW, SEED, SPAN_S, STEP_S = Skew(5, 0.6), 3, 120, 5
LEFT, TOP, WIDTH, HEIGHT, LOAD_MAX = 56, 34, 620, 240, 1.2
"""The frame in pixels, and the load at its top."""
COLOURS = "#2563eb", "#ea580c", "#16a34a", "#9333ea", "#6b7280"


def _x(at_s: float) -> str:
    return f"{LEFT + WIDTH * at_s / SPAN_S:.1f}"


def _y(load: float) -> str:
    return f"{TOP + HEIGHT * (1.0 - load / LOAD_MAX):.1f}"


def plot() -> str:
    """Return an SVG image with a line for each server, and a mark at each move."""
    calls = SKEW.phase("zipf", 0.0, SPAN_S + 1.0, Random(SEED))
    run = KeyedCluster(SKEW.servers, SKEW.call_s, SEED).play(calls)
    title = "Work sent to each of five servers, as a share of its workers"
    parts = [
        '<rect width="100%" height="100%" fill="white"/>',
        f'<text x="{LEFT}" y="20">{title}</text>',
    ]
    for load in (0.0, 0.25, 0.5, 0.75, 1.0):
        parts.append(f'<path d="M{LEFT} {_y(load)}h{WIDTH}" stroke="#e5e7eb"/>')
        parts.append(
            f'<text x="{LEFT - 8}" y="{_y(load - 0.02)}" text-anchor="end">{load:.0%}</text>'
        )
    for at_s in range(0, SPAN_S + 1, 30):
        parts.append(f'<text x="{_x(at_s)}" y="{_y(-0.09)}" text-anchor="middle">{at_s} s</text>')
    for moved_s, slots in run.moves:
        parts.append(
            f'<path d="M{_x(moved_s)} {TOP}v{HEIGHT}" stroke="black" stroke-dasharray="4"/>'
        )
        label = f"The leader moves {len(slots)} of 4,096 slots"
        parts.append(f'<text x="{_x(moved_s + 1.5)}" y="{_y(1.1)}">{label}</text>')
    for seat, colour in enumerate(COLOURS):
        loads = [each[seat] for each in run.offered]
        points = " ".join(
            f"{_x(at + STEP_S / 2)},{_y(sum(loads[at : at + STEP_S]) / STEP_S)}"
            for at in range(0, SPAN_S, STEP_S)
        )
        parts.append(
            f'<polyline points="{points}" fill="none" stroke="{colour}" stroke-width="2"/>'
        )
    size = f'width="{LEFT + WIDTH + 30}" height="{TOP + HEIGHT + 30}"'
    head = (
        f'<svg xmlns="http://www.w3.org/2000/svg" {size} font-family="sans-serif" font-size="13">'
    )
    return f"{head}{''.join(parts)}</svg>"


if __name__ == "__main__":
    print(plot())
