"""Each step of adding a counter to a server. The message of a failure names the missing step."""

import ast
import re
from dataclasses import fields, replace
from pathlib import Path
from typing import get_args

import msgpack
import pytest

from libevrpc import ServerStatistics, testing
from libevrpc.observe.metrics import Family
from libevrpc.server import threads
from libevrpc.server.calls.history import Counted, Ending
from libevrpc.server.monitoring.figures import Figures, MethodFigures, ProcessRow, added
from libevrpc.server.monitoring.statistics import METRICS, summed
from libevrpc.server.services.handler_times import MethodStatistics
from unit_test.support.pages import samples

SERVER = Path(threads.__file__).parent
STATISTICS = "libevrpc/server/monitoring/statistics.py"
HISTORY = "libevrpc/server/calls/history.py"
FIELDS = [each.name for each in fields(ServerStatistics)]
BY_POSITION = [
    *("connections", "accepted", "overflowed", "timed_out", "in_flight", "waiting", "calls"),
    *("failed", "refused", "expired", "cancelled", "connections_per_loop", "worker_threads"),
    *("worker_busy_s", "methods", "moved"),
]
WITH_LABELS = {
    *("connections", "connections_per_loop", "in_flight", "calls", "methods"),
    *get_args(Ending),
}
"""/metrics has these by loop, method or status, so `METRICS` lacks them."""


class Work:
    def run(self):
        return 1


def require_none(names, step):
    if names := sorted(names):
        pytest.fail(f"{', '.join(names)}: {step}", pytrace=False)


def numbered():
    """Return statistics with another value in each field of `METRICS`."""
    values = {name: number for number, name in enumerate(METRICS, 1) if name in FIELDS}
    return replace(summed([]), **values)


def received(figures, more=()):
    """Return the figures as another process reads them."""
    sent = figures.packed(), figures.messages_ahead()
    values, messages = msgpack.unpackb(msgpack.packb(sent), use_list=False)
    by_name = dict(messages)
    return Figures.unpacked(values, by_name | by_name["counters"] | dict(more))


def test_each_counter_is_a_field():
    unknown = {*METRICS, *get_args(Counted)} - {*FIELDS}
    require_none(unknown, f"add it as a field of ServerStatistics in {STATISTICS}")


def test_each_field_is_described():
    lacking = [name for name in FIELDS if f" {name}: " not in ServerStatistics.__doc__]
    require_none(lacking, f"describe it in the docstring of ServerStatistics in {STATISTICS}")


def test_each_field_is_exported():
    lacking = {*FIELDS} - {*METRICS} - WITH_LABELS
    require_none(lacking, f"/metrics lacks it; add it to METRICS in {STATISTICS}")


def test_each_event_is_counted_and_is_no_gauge():
    code = "".join(each.read_text() for each in SERVER.rglob("*.py"))
    events = {*get_args(Counted)} - {*get_args(Ending)}
    uncounted = events - {*re.findall(r'\.count\("(\w+)"\)', code)}
    require_none(uncounted, 'call history.count("NAME") where it happens in libevrpc/server/')
    gauges = [name for name in events & {*METRICS} if not METRICS[name][0].endswith("_total")]
    require_none(gauges, f"end its name with _total in METRICS in {STATISTICS}")


def test_an_event_in_code_that_c_replaces_is_counted_in_c_too():
    replaced = "".join(
        ast.unparse(node)
        for path in SERVER.rglob("*.py")
        for node in ast.parse(path.read_text()).body
        if {"replaceable", "accelerated"} & {*map(ast.unparse, getattr(node, "decorator_list", ()))}
    )
    assert "class TableCore" in replaced
    in_c = "".join(each.read_text() for each in (SERVER.parent / "native").glob("*.c"))
    lacking = [
        name for name in re.findall(r"\.count\('(\w+)'\)", replaced) if f'"{name}"' not in in_c
    ]
    require_none(lacking, "C replaces the code that counts it; count it in libevrpc/native/ too")


@pytest.mark.live
def test_each_field_is_filled_and_reaches_its_metric(monkeypatch):
    filled = {}
    with testing.serve(Work()) as served:
        monkeypatch.setattr(
            threads, "ServerStatistics", lambda **values: filled.update(values) or numbered()
        )
        served.server.statistics()
        step = f"add it to Counted in {HISTORY}, or to `statistics` in libevrpc/server/threads.py"
        require_none({*FIELDS} - {*filled}, f"it is always 0; {step}")
        found = samples(served.address)
    assert [found[metric,] for metric, _ in METRICS.values()] == [*range(1, len(METRICS) + 1)]


def test_each_field_reaches_the_other_process():
    figures = Figures(numbered(), stuck=3)
    assert received(figures).counts == figures.counts
    assert received(figures, {"of_a_later_release": 9}).stuck == 3


def test_counters_outlive_their_process_and_gauges_do_not():
    one = Figures(numbered())
    total = added([one, one.ended()]).counts
    for name, (metric, _) in METRICS.items():
        processes = 2 if metric.endswith("_total") else 1
        assert getattr(total, name) == processes * getattr(one.counts, name)


def test_what_travels_by_position_never_changes():
    packed = Figures().packed()
    tuples = MethodFigures._fields, ProcessRow._fields, Family._fields, fields(MethodStatistics)
    step = "a process of another release cannot read this; add a later field to ServerStatistics"
    assert FIELDS[: len(BY_POSITION)] == BY_POSITION, step
    assert [len(each) for each in (packed, packed[0], *tuples)] == [6, 16, 6, 7, 4, 5], step
