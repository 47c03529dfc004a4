"""Draw services and the calls between them as inline SVG, styled by `.map` in report.css."""

from bisect import bisect
from collections.abc import Sequence
from html import escape
from itertools import accumulate, pairwise
from typing import NamedTuple

from center.monitoring.layout import BOX_WIDTH, LABEL_WIDTH, Layout, Point, arrange
from libevrpc.observe.oneline import one_line

_PAGE_WIDTH = 1190
_WINDOW_HEIGHT = 600
_SCALE_MIN = 0.85
"""A picture that is wider than the page shrinks this far; then it scrolls."""
_SQUEEZE_MAX = 1.25
"""A text that is at most this much too wide is condensed; a longer one is shortened."""
_NAME_SIZE, _FIGURES_SIZE = 14, 11.5  # font sizes, as in report.css
# Widths in em, rounded up from DejaVu Sans, which is among the widest fonts of systems.
_WIDTHS = {
    **{chr(code): 0.79 if chr(code).isupper() else 0.64 for code in range(128)},
    **dict.fromkeys(" ,./:;Iijl", 0.34),
    **dict.fromkeys("-frt", 0.42),
    **dict.fromkeys("s", 0.53),
    **dict.fromkeys("#%&+<=>@MW^mw~", 1.0),
}


class Box(NamedTuple):
    """A service.

    Attributes:
        note: its figures, shown under the name.
        url: where the box links to; empty for no link.
    """

    name: str
    note: str
    url: str
    is_alarm: bool


class Arrow(NamedTuple):
    """The calls from the box named `source` to the box named `target`."""

    source: str
    target: str
    label: str
    is_alarm: bool


def draw(boxes: Sequence[Box], arrows: Sequence[Arrow]) -> str:
    """Return the picture as HTML, or nothing if there is no box.

    Positions depend only on the names and on the ends of the arrows, so a refresh with other
    figures moves nothing. No two boxes may have the same name, and no two arrows the same ends.
    """
    if not boxes:
        return ""
    layout = arrange(
        frozenset(box.name for box in boxes),
        frozenset((arrow.source, arrow.target) for arrow in arrows),
    )
    width, height = layout.width, layout.height
    scale = min(1.0, max(_SCALE_MIN, _PAGE_WIDTH / width))
    # The Tab key visits the boxes column by column.
    ordered = list(enumerate(sorted(boxes, key=lambda box: layout.boxes[box.name])))
    # Alarms come last, so that they are on top where arrows share a lane.
    lines = sorted(arrows, key=lambda arrow: (arrow.is_alarm, arrow.source, arrow.target))
    may_scroll = width * _SCALE_MIN > _PAGE_WIDTH or height * scale > _WINDOW_HEIGHT
    return (
        f"{_shortcuts(ordered, arrows) if may_scroll else ''}"
        '<div class="map" role="region" aria-label="Map of services" tabindex="0">'
        f'<svg width="{width * scale:.0f}" height="{height * scale:.0f}"'
        f' viewBox="0 0 {width} {height}" role="group" aria-label="Who calls whom">'
        f"<g>{''.join(_arrow(arrow, layout) for arrow in lines)}</g>"
        f"<g>{''.join(_box(index, box, layout) for index, box in ordered)}</g></svg></div>"
    )


def _shortcuts(boxes: Sequence[tuple[int, Box]], arrows: Sequence[Arrow]) -> str:
    """Return links that scroll to the alarms, which may be outside the visible part."""
    callers = {arrow.source for arrow in arrows if arrow.is_alarm}
    links = ", ".join(
        f'<a href="#box-{index}">{escape(_shorten(box.name, _NAME_SIZE, BOX_WIDTH * 1.5))}</a>'
        for index, box in boxes
        if box.is_alarm or box.name in callers
    )
    # The line stays when there is no alarm, or the picture would move.
    return f'<p class="shortcuts">{f"Alarms at: {links}" if links else "No alarms."}</p>'


def _box(index: int, box: Box, layout: Layout) -> str:
    x, y, height = layout.boxes[box.name]
    middle, room = y + height // 2, BOX_WIDTH - 16
    badge = f'<circle cx="{x}" cy="{y}" r="9"/><text class="badge" x="{x}" y="{y + 5}">!</text>'
    link = f' href="{escape(box.url)}"' if box.url else ""
    # The class is inside the link: a refresh replaces an element whose attributes changed,
    # and the link would lose the focus.
    return (
        f'<a id="box-{index}"{link}><g class="box{" bad" * box.is_alarm}">'
        f"{_title(one_line(box.name), box.note, box.is_alarm)}"
        f'<rect x="{x}" y="{y}" width="{BOX_WIDTH}" height="{height}" rx="6"/>'
        f"{_text('name', box.name, (x + 8, middle - 3), _NAME_SIZE, room)}"
        f"{_text('note', box.note, (x + 8, middle + 13), _FIGURES_SIZE, room)}"
        f"{badge * box.is_alarm}</g></a>"
    )


def _arrow(arrow: Arrow, layout: Layout) -> str:
    route = layout.routes[arrow.source, arrow.target]
    (x, y), indent = route[0], 12
    if arrow.source == arrow.target:
        line, head, indent = f"M{x} {y - 12}h10a6 6 0 0 1 0 12h-4", f"M{x} {y}l9 -4v8z", 20
    elif layout.boxes[arrow.source][0] > x:
        line, head = _curve([(x + 6, y), *route[1:]]), f"M{x} {y}l10 -5v10z"
    else:
        end_x, end_y = route[-1]
        line, head = _curve([*route[:-1], (end_x - 9, end_y)]), f"M{end_x} {end_y}l-10 -5v10z"
    label = "! " * arrow.is_alarm + arrow.label
    size = _FIGURES_SIZE * (1.15 if arrow.is_alarm else 1.0)  # bold text is wider
    ends = f"{one_line(arrow.source)} → {one_line(arrow.target)}"
    return (
        f'<g class="arrow{" bad" * arrow.is_alarm}">{_title(ends, arrow.label, arrow.is_alarm)}'
        f'<path class="line" d="{line}"/><path class="head" d="{head}"/>'
        f"{_text('label', label, (x + indent, y - 4), size, LABEL_WIDTH - indent)}</g>"
    )


def _curve(route: Sequence[Point]) -> str:
    """Return a path that is horizontal at each point of the route."""
    return f"M{route[0][0]} {route[0][1]}" + "".join(
        f"H{x}" if y == y0 else f"C{(x0 + x) // 2} {y0} {(x0 + x) // 2} {y} {x} {y}"
        for (x0, y0), (x, y) in pairwise(route)
    )


def _title(subject: str, figures: str, is_alarm: bool) -> str:
    return f"<title>{escape(subject)}: {escape(one_line(figures))}{' (alarm)' * is_alarm}</title>"


def _text(kind: str, text: str, start: Point, size: float, room: int) -> str:
    """Return a text element that is at most `room` wide."""
    text = _shorten(text, size, room * _SQUEEZE_MAX)
    width = sum(_widths(text, size))
    # Outside ASCII the widths are guesses, so the browser is told which width to produce.
    fit = f' textLength="{min(width, room):.0f}" lengthAdjust="spacingAndGlyphs"'
    fit *= width > room or not text.isascii()
    return f'<text class="{kind}" x="{start[0]}" y="{start[1]}"{fit}>{escape(text)}</text>'


def _widths(text: str, size: float) -> list[float]:
    # Alphabets end, and symbols and East Asian scripts begin, at about U+1100.
    return [size * (_WIDTHS.get(each) or (0.62 if each < "\u1100" else 1.0)) for each in text]


def _shorten(text: str, size: float, room: float) -> str:
    """Return `text` on one line, without its middle if it is too wide: names differ at the end."""
    text = one_line(text)
    widths = _widths(text, size)
    if sum(widths) <= room:
        return text
    head = bisect(list(accumulate(widths)), (room - size) * 0.35)
    tail = bisect(list(accumulate(reversed(widths))), (room - size) * 0.65)
    return f"{text[:head]}…{text[-tail:]}"
