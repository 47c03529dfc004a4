"""Draw the figures of `libevrpc bench`, as text and as SVG."""

from collections.abc import Iterator, Mapping, Sequence
from html import escape

from libevrpc.observe.oneline import visible

Bins = Sequence[Mapping[str, int]]


def duration(us: float) -> str:
    """Return microseconds in the unit that suits them, to three digits."""
    us = float(f"{us:.3g}")
    return f"{us:g} us" if us < 1e3 else f"{us / 1e3:g} ms" if us < 1e6 else f"{us / 1e6:g} s"


def _bars(bins: Bins, longest: int) -> Iterator[tuple[str, int, int]]:
    """Yield label, count and length; lengths are rounded up so that one slow call shows."""
    most = max((each["calls"] for each in bins), default=1)
    for each in bins:
        yield duration(each["up_to_us"]), each["calls"], -(-each["calls"] * longest // most)


def histogram_lines(bins: Bins) -> list[str]:
    """Return the histogram for a terminal."""
    return [
        f"  <= {label:>7} {count:>9} {'#' * length}".rstrip()
        for label, count, length in _bars(bins, 50)
    ]


def histogram_svg(title: str, notes: Sequence[str], bins: Bins) -> str:
    """Return the histogram as an SVG document, below a title and lines of notes."""

    def text(x: float, y: float, words: object, style: str = 'text-anchor="middle"') -> str:
        return f'<text x="{x:g}" y="{y:g}" {style}>{escape(visible(str(words)))}</text>'

    parts = [
        '<svg xmlns="http://www.w3.org/2000/svg" width="840" height="460" viewBox="0 0 840 460"'
        ' font-family="sans-serif" font-size="12" fill="#222">',
        '<rect width="840" height="460" fill="#fff"/><path d="M30 400H810" stroke="#888"/>',
        text(30, 32, title, 'font-size="18" font-weight="bold"'),
        *(text(30, 56 + 18 * row, note, "") for row, note in enumerate(notes)),
        text(420, 444, "successful calls by latency (upper limit of each bar, logarithmic scale)"),
    ]
    for place, (label, count, height) in enumerate(_bars(bins, 270)):
        step = 780 / len(bins)
        left, top = 30 + place * step, 400 - height
        parts += [
            f'<path d="M{left + 2:g} 400V{top}h{step - 4:g}V400z" fill="#3572b0"/>',
            text(left + step / 2, top - 6, count),
            text(left + step / 2, 418, label),
        ]
    return "\n".join([*parts, "</svg>\n"])
