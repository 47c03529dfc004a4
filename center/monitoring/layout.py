"""Place the boxes and arrows of a directed graph in columns, with callers on the left.

The steps are those of Sugiyama, Tagawa and Toda (1981): break cycles, assign columns, order each
column, assign coordinates. A box has one row for each arrow on its right side, and the arrow's
label is in that row. Arrows bend only in the empty gaps between columns, so they cannot touch
a box or a label.
"""

from bisect import bisect, insort
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import accumulate, pairwise
from typing import NamedTuple

BOX_WIDTH = 176
LABEL_WIDTH = 150
ROW_HEIGHT = 20
_BOX_HEIGHT = 44
_MARGIN = 14
_GRID_COLUMNS = 6
_SWEEPS = 8

Pair = tuple[str, str]
Point = tuple[int, int]


class Layout(NamedTuple):
    """The geometry of a graph, in pixels.

    Attributes:
        boxes: the left edge, top edge and height of each box.
        routes: the points of each arrow from left to right, whichever way it points. The label
            is between the first two. The route of a self-call has only these two.
    """

    width: int
    height: int
    boxes: Mapping[str, tuple[int, int, int]]
    routes: Mapping[Pair, Sequence[Point]]


@dataclass(eq=False, slots=True)
class _Node:
    """A box, or a lane in which arrows pass a column; `y` is its middle."""

    column: int
    height: int = 0
    y: float = 0.0
    left: list[_Node] = field(default_factory=list)
    right: list[_Node] = field(default_factory=list)


@lru_cache(maxsize=16)
def arrange(names: frozenset[str], pairs: frozenset[Pair]) -> Layout:
    """Return the layout of the boxes `names` and the arrows `pairs` (source, target)."""
    boxes: dict[str, tuple[int, int, int]] = {}
    routes: dict[Pair, Sequence[Point]] = {}
    top = _MARGIN
    for part in _connected_parts(pairs):
        top = _place(part, top, boxes, routes) + 2 * _MARGIN
    for index, name in enumerate(sorted(names - boxes.keys())):
        row, column = divmod(index, _GRID_COLUMNS)
        x, y = column * (BOX_WIDTH + _MARGIN), row * (_BOX_HEIGHT + _MARGIN)
        boxes[name] = _MARGIN + x, top + y, _BOX_HEIGHT
    edges = [x + BOX_WIDTH for x, _, _ in boxes.values()] + [r[-1][0] for r in routes.values()]
    bottoms = [y + height for _, y, height in boxes.values()]
    bottoms += [y for route in routes.values() for _, y in route]
    return Layout(max(edges, default=0) + _MARGIN, max(bottoms, default=0) + _MARGIN, boxes, routes)


def _connected_parts(pairs: Iterable[Pair]) -> list[list[Pair]]:
    """Return the sorted arrows of each connected part of the graph, the largest part first."""
    groups: dict[str, set[str]] = {}
    for pair in pairs:
        group = set(pair).union(*(groups.get(name, ()) for name in pair))
        groups.update(dict.fromkeys(group, group))
    parts: dict[str, list[Pair]] = {}
    for pair in sorted(pairs):
        parts.setdefault(min(groups[pair[0]]), []).append(pair)
    return sorted(parts.values(), key=len, reverse=True)


def _assign_columns(pairs: Sequence[Pair]) -> dict[str, int]:
    """Return the column of each box; only an arrow that closes a cycle points to the left."""
    callees: dict[str, list[str]] = {name: [] for pair in pairs for name in pair}
    callers = dict.fromkeys(callees, 0)
    for source, target in pairs:
        if source != target:
            callees[source].append(target)
            callers[target] += 1
    finished: list[str] = []
    seen: set[str] = set()

    def visit(name: str) -> None:
        if name not in seen:
            seen.add(name)
            for callee in callees[name]:
                visit(callee)
            finished.append(name)

    # A depth-first search from the entry points finishes a callee before its caller, except
    # where the arrow closes a cycle. Such an arrow counts as reversed.
    for name in sorted(callees, key=callers.__getitem__):
        visit(name)
    after: dict[str, list[str]] = {name: [] for name in finished}
    before: dict[str, list[str]] = {name: [] for name in finished}
    for pair in pairs:
        right, left = sorted(pair, key=finished.index)
        if left != right:
            after[left].append(right)
            before[right].append(left)
    columns: dict[str, int] = {}
    for name in reversed(finished):
        columns[name] = max((columns[each] + 1 for each in before[name]), default=0)
    for name in finished:
        if len(after[name]) > len(before[name]):  # moving right shortens most of its arrows
            columns[name] = min(columns[each] for each in after[name]) - 1
    return columns


def _place(
    pairs: Sequence[Pair],
    top: int,
    boxes: dict[str, tuple[int, int, int]],
    routes: dict[Pair, Sequence[Point]],
) -> int:
    """Add one connected part below `top` to `boxes` and `routes`; return its bottom edge."""
    nodes = {name: _Node(column) for name, column in sorted(_assign_columns(pairs).items())}
    # Long arrows to one callee share their lanes (edge concentration), or a hub would fill the
    # picture with parallel lines. Each has passed its label by then.
    lanes: dict[tuple[_Node, bool, int], _Node] = {}
    rows: dict[_Node, dict[Pair, list[_Node]]] = {node: {} for node in nodes.values()}
    # Arrows back to the left come last, so that they stay below their opposites.
    for pair in sorted(pairs, key=lambda pair: nodes[pair[0]].column > nodes[pair[1]].column):
        first, last = sorted((nodes[name] for name in pair), key=lambda node: node.column)
        passed = [
            lanes.setdefault((last, last is nodes[pair[1]], column), _Node(column))
            for column in range(first.column + 1, last.column)
        ]
        rows[first][pair] = path = [first, *passed, last] if first is not last else [first]
        for left, right in pairwise(path):
            if right not in left.right:
                left.right.append(right)
                right.left.append(left)
    columns: list[list[_Node]] = [[] for _ in range(max(node.column for node in rows) + 1)]
    for node in (*rows, *lanes.values()):
        node.height = max(_BOX_HEIGHT, ROW_HEIGHT * len(rows[node]) + 12) if node in rows else 0
        columns[node.column].append(node)
    columns = _order(columns)
    _align(columns, top)

    widths = [BOX_WIDTH + LABEL_WIDTH + _gap(column) for column in columns]
    lefts = list(accumulate(widths, initial=_MARGIN))
    for name, node in nodes.items():
        x = lefts[node.column]
        boxes[name] = x, round(node.y) - node.height // 2, node.height
        # In the order of their next stops the arrows of one box do not cross; a self-call is first.
        ordered = sorted(rows[node].items(), key=lambda row: [each.y for each in row[1][1:2]])
        for index, (pair, path) in enumerate(ordered):
            y = round(node.y) + ROW_HEIGHT * (2 * index + 1 - len(ordered)) // 2
            route = [(x + BOX_WIDTH, y), (x + BOX_WIDTH + LABEL_WIDTH, y)]
            for lane in path[1:-1]:
                route += [(lefts[lane.column] + dx, round(lane.y)) for dx in (0, route[1][0] - x)]
            if len(path) > 1:
                # An arrow back to the left starts below the heads of the arrows that arrive.
                shift = 0 if name == pair[0] else ROW_HEIGHT * 3 // 4
                route.append((lefts[path[-1].column], round(path[-1].y) + shift))
            routes[pair] = route
    return round(max(column[-1].y + column[-1].height / 2 for column in columns))


def _gap(column: Sequence[_Node]) -> int:
    """Return the width of the gap after a column: steep arrows need room to stay apart."""
    rise = max((abs(node.y - each.y) for node in column for each in node.right), default=0.0)
    return min(150, 40 + round(rise / 4))


def _order(columns: list[list[_Node]]) -> list[list[_Node]]:
    """Sort by the barycenter of the neighbours, in sweeps; return the order that crosses least."""
    for column in columns:
        for index, node in enumerate(column):
            node.y = (index + 0.5) / len(column)
    tried = []
    for sweep in range(_SWEEPS):
        for column in columns[:: -1 if sweep % 2 else 1]:
            means = {node: _mean(node.right if sweep % 2 else node.left, node) for node in column}
            column.sort(key=means.__getitem__)
            for index, node in enumerate(column):
                node.y = (index + 0.5) / len(column)
        tried.append((sum(map(_crossings, columns)), [column[:] for column in columns]))
    return min(tried, key=lambda each: each[0])[1]


def _mean(neighbours: Sequence[_Node], node: _Node) -> float:
    """Return the mean height of the neighbours. A hub counts little: it cannot be near to all."""
    total = weights = 0.0
    for each in neighbours:
        weight = 1 / len(each.left if each.column > node.column else each.right)
        total += weight * each.y
        weights += weight
    return total / weights if neighbours else node.y


def _crossings(column: Sequence[_Node]) -> int:
    """Count the crossings in the gap after a column, which are the inversions of the right ends."""
    ends: list[float] = []
    count = 0
    for node in column:
        for y in sorted([each.y for each in node.right]):
            count += len(ends) - bisect(ends, y)
            insort(ends, y)
    return count


def _align(columns: Sequence[Sequence[_Node]], top: int) -> None:
    """Move each node as near to the height of its neighbours as order and spacing allow."""
    offsets = [
        [0.0, *accumulate((a.height + b.height) / 2 + _MARGIN for a, b in pairwise(column))]
        for column in columns
    ]
    stacks = list(zip(columns, offsets, strict=True))
    for column, stack in stacks:
        for node, offset in zip(column, stack, strict=True):
            node.y = offset - stack[-1] / 2
    for sweep in range(_SWEEPS):
        for column, stack in stacks[:: -1 if sweep % 2 else 1]:
            # With the offsets subtracted, this is isotonic regression: pool adjacent violators.
            pools: list[tuple[float, int]] = []
            for node, offset in zip(column, stack, strict=True):
                total, count = _mean(node.left + node.right, node) - offset, 1
                while pools and pools[-1][0] / pools[-1][1] > total / count:
                    other_total, other_count = pools.pop()
                    total, count = total + other_total, count + other_count
                pools.append((total, count))
            shifts = [total / count for total, count in pools for _ in range(count)]
            for node, offset, shift in zip(column, stack, shifts, strict=True):
                node.y = offset + shift
    shift = top - min(column[0].y - column[0].height / 2 for column in columns)
    for column in columns:
        for node in column:
            node.y += shift
