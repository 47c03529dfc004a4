"""Draw boxes and the arrows between them as inline SVG."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple


class Box(NamedTuple):
    """A service."""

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
    """Return the picture as HTML."""
    return (
        '<div class="map" role="region" aria-label="Map of services" tabindex="0">'
        f'<svg aria-label="{len(boxes)} services, {len(arrows)} arrows"></svg></div>'
    )
