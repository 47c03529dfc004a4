"""The charts and the history are right, and their work and memory follow the changes."""

import gc
import math
import random
import struct
import sys
from dataclasses import replace
from types import SimpleNamespace

import pytest

from center.core.layered import LayeredMap
from center.core.map_patch import Table
from center.core.map_state import MapState
from center.monitoring import charts, departures, figures, history, overview, pacing, recent
from center.monitoring.charts import POINTS, Charts
from center.monitoring.figures import Figures
from center.monitoring.moves import moved_share, slots_of
from center.monitoring.rows import changed_rows
from center.serving.served_snapshot import ServedSnapshot
from libevrpc.cluster.clustermap import ServerEntry, ServerState
from libevrpc.gen.center_pb2 import ReportRequest


def state_of(services):
    """Return a map, given the addresses of each service."""
    rows = {each: ServerEntry(each, (name,)) for name, own in services.items() for each in own}
    tables = {name: Table((name,), tuple(own), b"\0\0") for name, own in services.items()}
    return MapState("c", 1, 1, (), LayeredMap(rows), LayeredMap(tables))


def fleet_of(size):
    return state_of({"S": [f"a:{number}" for number in range(size)]})


def figures_of(served, addresses, rates=(10.0, 1.0)):
    made = Figures(600.0)
    for address in addresses:
        made.keep(address, ReportRequest(services=["S"], service_rates=rates))
    made.sum_up(served)
    return made


def calls_of(job):
    """Return how many functions a job calls, including built-in ones."""
    events = []
    gc.disable()  # finalizers would count
    sys.setprofile(lambda _, event, __: events.append(event))
    try:
        job()
    finally:
        sys.setprofile(None)
        gc.enable()
    return events.count("call") + events.count("c_call")


def entries_in(value):
    """Return the length of all collections that an object of the monitoring holds."""
    if isinstance(value, dict | set | list):
        return len(value)
    is_own = str(type(value).__module__).startswith("center.monitoring")
    return sum(map(entries_in, vars(value).values())) if is_own else 0


@pytest.mark.parametrize("there", [["a:1", "a:2"], ["a:0", "a:1", "a:2", "unlisted:1"]])
def test_a_chart_counts_each_server_of_all_centers_once(there):
    served, shown = fleet_of(3), Charts()
    here, answer = figures_of(served, ["a:0"]), figures_of(served, there).own()
    here.take(2, answer)
    shown.extend(served, here.sum_up(served))
    assert list(map(list, shown.of("S"))) == [[3], [30], [3]]


def test_invalid_rates_do_not_spoil_the_sum():
    served = fleet_of(2)
    here = figures_of(served, ["a:0"])
    here.keep("a:1", ReportRequest(services=["S"], service_rates=[math.nan, 0]))
    assert here.sum_up(served)[0].calls_per_s == [10]


def test_a_chart_shows_the_time_without_servers():
    shown, served = Charts(), fleet_of(2)
    drained = {"a:0": replace(served.rows["a:0"], state=ServerState.DRAINING)}
    for each in (
        served,
        MapState(),
        replace(served, rows=served.rows.updated(drained)),
        MapState(),
    ):
        shown.extend(each, [])
    assert list(shown.of("S")[0]) == [2, 0, 1, 0]
    for _ in range(POINTS):
        shown.extend(MapState(), [])
    assert list(shown.of("S")[0]) == [0] * POINTS
    assert entries_in(shown) == 0


def test_charts_take_no_work_for_the_servers_of_other_centers():
    def work(size):
        served, shown, here = fleet_of(size), Charts(), Figures(600.0)
        answer = figures_of(served, served.rows).own()
        shown.extend(served, [])
        return calls_of(lambda: (here.take(2, answer), shown.extend(served, here.sum_up(served))))

    assert work(200) <= work(2)


def test_the_history_takes_no_work_for_unchanged_servers(monkeypatch):
    def work(size):
        kept = history.History(lambda rows: departures.Departures().note(rows, 0))
        served = fleet_of(size)
        kept.add_map(served)
        following = replace(served, rows=served.rows.updated({"a:1": None}))
        calls = calls_of(lambda: kept.add_map(following))
        assert history.worded(kept.maps[0][-1]) == ("a:1 left",)
        return calls

    monkeypatch.setattr(history.SerialThread, "run", lambda _, job: job())
    assert work(200) == work(2)


@pytest.mark.parametrize("leavers", [1, 5, 50])
@pytest.mark.parametrize("slots_before", [4096, 16384])
def test_the_moved_share_of_a_large_table_is_exact(leavers, slots_before):
    def table_of(owners):
        seat_of = {address: seat for seat, address in enumerate(members)}
        packed = struct.pack(f"<{len(owners)}H", *map(seat_of.get, owners))
        return Table(("S",), tuple(members), packed)

    draw, members = random.Random(leavers), [f"a:{number}" for number in range(1000)]
    before = draw.choices(members, k=slots_before)
    was = table_of(before)
    for seat in draw.sample(range(900), leavers):
        members[seat] = members.pop()
    heirs = {each: members[seat] for seat, each in enumerate(was.members[:900])}
    heirs[members[0]] = members[1]
    now = table_of([heirs.get(each, each) for each in before] * (16384 // slots_before))
    assert moved_share(was, now) == sum(heirs.get(e, e) != e for e in before) / slots_before


def test_memory_and_idle_work_level_off_while_names_come_and_go(monkeypatch):
    now_s, served = 0.0, MapState()
    for module in (figures, overview):
        monkeypatch.setattr(module, "monotonic_s", lambda: now_s)
    monkeypatch.setattr(departures, "DEPARTED_MAX", 100)
    monkeypatch.setattr(departures, "SURPLUS_MAX", 10)
    monkeypatch.setattr(recent, "SERVERS_MAX", 100)
    monkeypatch.setattr(charts, "ENDED_MAX", 10)
    view = overview.Overview(lambda: ServedSnapshot({}, map=served), Figures(3.0), {}, {})

    def turn():
        nonlocal now_s
        now_s += figures.EXCHANGE_S
        view._collect()  # noqa: SLF001
        view._extend_charts()  # noqa: SLF001
        view._own_figures(6.0)  # noqa: SLF001

    turn()
    at_first, entries = calls_of(turn), []
    for batch in range(20):
        served = state_of({f"S{batch}.{n}": [f"a{batch}:{n}"] for n in range(50)})
        turn()
        for address in list(served.rows)[::2]:  # the others crash
            view.figures.note_goodbye(address)
        view.note_changes(changed_rows(served, MapState()))
        served = MapState()
        turn()
        entries.append(entries_in(view))
    assert entries[-1] == entries[9]
    for _ in range(POINTS):
        turn()
    assert entries_in(view) == len(view.departures.copy()) == 100
    assert min(calls_of(turn), calls_of(turn)) <= at_first  # one may have the sweep


def test_long_work_pauses_and_short_work_does_not(monkeypatch):
    pauses = []
    event = SimpleNamespace(wait=pauses.append)
    monkeypatch.setattr(pacing, "threading", SimpleNamespace(Event=lambda: event))
    for count in (10, 2 * pacing.ITEMS_AT_ONCE + 1):
        assert list(pacing.paced(range(count))) == list(range(count))
    assert len(pauses) == 2


def test_bytes_of_two_neighbouring_slots_are_no_owner():
    assert list(slots_of(b"\0\1\0\0\1\0", 1)) == [2]
