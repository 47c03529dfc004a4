"""Pages of facts and tables: HTML for browsers, JSON by `Accept`, otherwise text."""

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from html import escape
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl

from libevrpc.observe.oneline import one_line
from libevrpc.protocols.http.frame import PAGE_HEADERS, Frame
from libevrpc.protocols.http.messages import HttpReply, HttpRequest

ROWS_MAX = 300
"""Of each table in HTML; the filter finds the others."""
PADDED_MAX = 80
"""Widest column of text; a longer cell shifts only its own row."""
STYLE = Path(__file__).with_suffix(".css")
_LIVE = '<label><input type="checkbox" id="live" checked> Live</label>'
_FRAME = Frame((STYLE,), STYLE.with_suffix(".js"), _LIVE, may_be_embedded=True)
_CHART_ROWS = 20
_MARKS = {
    **dict.fromkeys(("LEADING", "UP", "SERVING", "OK"), "good"),
    **dict.fromkeys(("LOOKING", "SUSPECT", "STOPPING", "UNREACHABLE", "LOST", "STUCK"), "bad"),
    "SILENT": "bad",
    **dict.fromkeys(("DRAINING", "REGISTERING", "NOT_READY"), "held"),
}


@dataclass(frozen=True, slots=True)
class Chart:
    """A cell with a number and its course: a line in HTML, otherwise only the number.

    Attributes:
        points: the oldest first; none is negative.
        width: how many points fill the chart.
    """

    value: float
    points: Sequence[float]
    width: int


@dataclass(frozen=True, slots=True)
class Bar:
    """A cell with a percentage, and in HTML a bar that is full at `largest`."""

    value: float
    largest: float


@dataclass(frozen=True, slots=True)
class Link:
    """A cell with a value, which in HTML leads to `url`."""

    value: Any
    url: str


class Lines(tuple[str, ...]):
    """The last cell of a row, with several texts that are shown below each other."""

    __slots__ = ()


@dataclass(frozen=True, slots=True)
class Table:
    """One table of a report.

    Attributes:
        name, columns: keys of the JSON, the columns separated by blanks. People see blanks for
            their underscores.
        note: a sentence under the heading.
        links: the URLs of cells, by their text.
        parameter: of the query; a form above the table sets it.
        alarms: the rows that begin with one of these texts are red.
        picture: HTML that stands above the table, made only for a browser.
        wraps: in a narrow window, the cells of a row wrap, each with its label.
        item: returns the HTML of a row as the item of a list, which then replaces the table.
    """

    name: str
    columns: str
    rows: Sequence[Sequence[Any]]
    note: str = ""
    links: Mapping[str, str] = field(default_factory=dict)
    parameter: str = ""
    alarms: Collection[str] = ()
    picture: Callable[[], str] = str
    wraps: bool = False
    item: Callable[[Sequence[Any]], str] | None = None


@dataclass(frozen=True, slots=True)
class Report:
    """What a page shows.

    Attributes:
        subject: the parameter of the query that names what the page is about, and its value.
    """

    title: str
    facts: Mapping[str, Any]
    tables: Sequence[Table]
    subject: tuple[str, str] | None = None


def filter_of(request: HttpRequest) -> str:
    """Return the lower-case text that a row must have to be shown."""
    return dict(parse_qsl(request.head.query)).get("filter", "").strip().lower()


def render(request: HttpRequest, report: Report, menu: Sequence[str]) -> HttpReply:
    """Return the report as the request accepts it, with only the rows that have its `filter`."""
    query, accepted = dict(parse_qsl(request.head.query)), request.head.headers.get("accept", "")
    wanted = filter_of(request)
    tables = [
        (
            table,
            [
                row
                for row in table.rows
                if not wanted or wanted in " ".join(map(_cell, row)).lower()
            ],
        )
        for table in report.tables
    ]
    if "text/html" in accepted.lower():
        body = "".join(_section(table, rows, query, report.subject) for table, rows in tables)
        main = _main(report, _form("filter", query, report.subject) + body)
        return _FRAME.reply(report.title, request.head.path[1:] or menu[0], menu, main)
    if "application/json" in accepted.lower():
        lists = {
            table.name: [
                dict(zip(table.columns.split(), map(_plain, row), strict=True)) for row in rows
            ]
            for table, rows in tables
        }
        return HttpReply.json(200, {**report.facts, **lists}, *PAGE_HEADERS)
    lines = [report.title, *(f"{name}: {_cell(value)}" for name, value in report.facts.items())]
    for table, rows in tables:
        lines += ["", f"[{table.name}] {one_line(table.note)}".rstrip()]
        lines += _as_text([table.columns.split(), *rows])
    return HttpReply.text(200, "\n".join([*lines, ""]), *PAGE_HEADERS)


def _as_text(rows: Sequence[Sequence[Any]]) -> Iterator[str]:
    cells = [["" if isinstance(each, Lines) else _cell(each) for each in row] for row in rows]
    widths = [min(PADDED_MAX, max(map(len, column))) for column in zip(*cells, strict=True)]
    for row, texts in zip(rows, cells, strict=True):
        yield "  ".join(map(str.ljust, texts, widths, strict=False)).rstrip()
        if isinstance(row[-1], Lines):
            yield from (f"    {one_line(each)}" for each in row[-1])


def _plain(value: Any) -> Any:
    return value.value if isinstance(value, Chart | Bar | Link) else value


def _cell(value: Any) -> str:
    value = _plain(value)
    if isinstance(value, float):
        return f"{value:.3f}".rstrip("0").rstrip(".") if value < 100 else f"{value:.0f}"
    text = ", ".join(value) if isinstance(value, tuple) else "" if value is None else str(value)
    return one_line(text) or "-"


def _label(name: str) -> str:
    name = name.replace("_per_s", "/s").replace("_percent", "_%")
    words, _, last = name.rpartition("_")
    return escape(
        (f"{words} ({last})" if last in ("s", "ms", "%") else name).replace("_", " ").capitalize()
    )


def _value(value: Any, links: Mapping[str, str]) -> str:
    text = _cell(value)
    if isinstance(value, Chart):
        return f'{_line(value)}<span class="last">{text}</span>'
    if isinstance(value, Bar):
        length = 100.0 * value.value / (value.largest or 1.0)
        return f'{text}<svg class="bar" aria-hidden="true"><rect width="{length:.1f}%"/></svg>'
    if isinstance(value, Lines) and value:
        return "".join(f"<div>{escape(one_line(each))}</div>" for each in value)
    if isinstance(value, Link):
        return f'<a href="{escape(value.url)}">{_value(value.value, {})}</a>'
    if isinstance(value, tuple) and any(each in links for each in value):
        return f'<div class="names">{", ".join(_value(each, links) for each in value)}</div>'
    if text in links:
        return f'<a href="{escape(links[text])}">{escape(text)}</a>'
    if text in _MARKS:
        return f'<b class="{_MARKS[text]}">{text}</b>'
    return f'<div class="long">{escape(text)}</div>' if len(text) > 40 else escape(text)


def _line(chart: Chart) -> str:
    """Return a chart from 0 to its highest point; the newest point is at the right edge."""
    top, first = max(chart.points, default=0.0), chart.width - len(chart.points)
    rows = [round(_CHART_ROWS * (1.0 - point / (top or 1.0))) for point in chart.points]
    corners = " ".join(
        f"{first + at},{row}"
        for at, row in enumerate(rows)
        if not 0 < at < len(rows) - 1 or not rows[at - 1] == row == rows[at + 1]
    )
    return (
        f'<svg class="chart" viewBox="-1 -1 {chart.width + 1} {_CHART_ROWS + 2}" role="img">'
        f'<title>at most {_cell(float(top))}</title><polyline points="{corners}"/></svg>'
    )


def _form(name: str, query: Mapping[str, str], kept: tuple[str, str] | None = None) -> str:
    value = escape(query.get(name, ""))
    box = f'<input id="{name}" name="{name}" value="{value}" autocapitalize="off">'
    if kept is not None:
        box += f'<input type="hidden" name="{kept[0]}" value="{escape(kept[1])}">'
    return f'<form action="#{name}"><label>{_label(name)} {box}</label><button>Show</button></form>'


def _section(
    table: Table,
    rows: Sequence[Sequence[Any]],
    query: Mapping[str, str],
    subject: tuple[str, str] | None,
) -> str:
    shown = rows[:ROWS_MAX]
    count = f"{len(shown)} of {len(table.rows)}" if len(shown) < len(table.rows) else len(shown)
    body = f"<ul>{''.join(map(table.item, shown))}</ul>" if table.item else _table(table, shown)
    return (
        f'<section id="{table.name}"><h2>{_label(table.name)} <small>{count}</small></h2>'
        f"<p>{escape(table.note)}</p>{table.parameter and _form(table.parameter, query, subject)}"
        f"{table.picture()}{body}</section>"
    )


def _table(table: Table, rows: Sequence[Sequence[Any]]) -> str:
    labels = list(map(_label, table.columns.split()))
    kinds = [
        ' class="number"' * any(isinstance(_plain(row[index]), int | float) for row in rows)
        + f' data-label="{label}"' * table.wraps
        for index, label in enumerate(labels)
    ]
    head = "".join(f"<th{kind}>{label}" for label, kind in zip(labels, kinds, strict=True))
    body = "".join(
        ('<tr class="alarm">' if row[0] in table.alarms else "<tr>")
        + "".join(f"<td{k}>{_value(v, table.links)}" for v, k in zip(row, kinds, strict=True))
        for row in rows
    )
    return (
        f'<div class="table" role="region" aria-label="{_label(table.name)}" tabindex="0"'
        f"{'' if rows else ' hidden'}><table><thead><tr>{head}<tbody>{body}</table></div>"
    )


def _main(report: Report, body: str) -> str:
    facts = "".join(
        f'<div><dt>{_label(name)}<dd id="{name}">{_value(value, {})}</div>'
        for name, value in report.facts.items()
    )
    return (
        '<p id="notice" role="status"></p>'
        f"<main><h1>{escape(report.title)}</h1><dl>{facts}</dl>{body}</main>"
    )
