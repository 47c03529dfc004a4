"""The contract of `PerKey.call_later`."""

import contextlib
import functools
import json
import math
import threading
import uuid
from typing import Any

import pytest

import libevrpc
from libevrpc import PerKey, testing
from libevrpc.clock import monotonic_s, unix_us
from libevrpc.server.keys import timers
from libevrpc.server.keys.database import Database, DatabaseError
from unit_test.support.databases import run_sql
from unit_test.support.fleets import KEYS, fails, owners_among
from unit_test.support.rpc import WAIT_S, wait_until

pytestmark = pytest.mark.live
slow = pytest.mark.slow
on_sqlite = pytest.mark.parametrize("database_system", ["sqlite"])
both_kinds = pytest.mark.parametrize("method", ["_ring", "_ring_async"])
HOUR_S = 3600.0


@libevrpc.service(key="user")
class Clocks:
    """Attributes: `before`, `within` and `after` run around a timer's hold; `runs` has its keys."""

    address = ""

    def __init__(self, **options):
        self.notes = PerKey.stored(list[str], **options)
        self.before = self.within = self.after = bool
        self.runs = []

    def where(self, user: str) -> str:
        return self.address

    def set(self, user: str, delay_s: float | None, method: str = "_ring") -> None:
        with self.notes.hold(user):
            self.notes.call_later(user, delay_s, getattr(self, method))

    def change(self, user: str) -> None:
        with self.notes.hold(user):
            self.step(user)

    def read(self, user: str) -> list[str]:
        with self.notes.hold(user, shared=True) as notes:
            return notes

    def _ring(self, user):
        self.runs.append(user)
        self.before(user)
        with self.notes.hold(user) as notes:
            notes.append("ring")
            self.within(user)
        self.after(user)

    async def _ring_async(self, user):
        self.runs.append(user)
        self.before(user)
        async with self.notes.hold(user) as notes:
            notes.append("ring")
            self.within(user)
        self.after(user)

    async def _wait(self, user):
        self.runs.append(user)
        async with self.notes.hold(user, until=bool) as notes:
            notes.append("waited")

    def _remind(self, user):
        self.read(user)
        self.before(user)
        self.runs.append(user)


@pytest.fixture(autouse=True)
def _short_delays(monkeypatch):
    monkeypatch.setattr(timers, "AGAIN_S", 0.02)
    monkeypatch.setattr(timers, "LATE_S", 0.05)


@pytest.fixture
def start(database_url):
    """Give a function that serves `Clocks`, which get attributes `server`, `client`, `proxy`."""
    with contextlib.ExitStack() as stack:

        def start(clocks=None, **settings):
            clocks = clocks or Clocks()
            served = stack.enter_context(testing.serve(clocks, database=database_url, **settings))
            clocks.server, clocks.client = served.server, served.client
            clocks.proxy = served.client.proxy(Clocks, timeout_s=WAIT_S)
            return clocks

        yield start


@pytest.fixture
def pending(database_url):
    """Give a function that returns the stored timers: their failures, by key and method."""

    def pending():
        select = "SELECT v.key, v.timers FROM libevrpc_values v WHERE due IS NOT NULL"
        return {
            (bytes(key).decode(), method): failures
            for key, text in run_sql(database_url, select)
            for method, (_, failures) in (text if type(text) is dict else json.loads(text))[
                "timers"
            ].items()
        }

    return pending


def slots_of(clocks):
    return clocks.server._parts.services.keys._services()[0].slots  # noqa: SLF001


def calls_of(clocks):
    return list(clocks.server._parts.policy.own_calls.unfinished())  # noqa: SLF001


def failing(count):
    """Return a step that raises an exception so many times."""
    left = iter(range(count))

    def step(user):
        if next(left, None) is not None:
            raise OSError

    return step


def make_due(database_url):
    """Let all timers that were set for an hour later be overdue. Their server has stopped."""
    [(due,)] = run_sql(database_url, "SELECT min(due) FROM libevrpc_values")
    old, new = str(due), str(unix_us() - 2_000_000)
    text = "timers::text" if database_url.startswith("postgresql") else "timers"
    changed = f"replace({text}, '{old}', '{new}')" + "::json" * (text != "timers")
    run_sql(database_url, f"UPDATE libevrpc_values SET due = {new}, timers = {changed}")


@both_kinds
def test_a_timer_survives_its_server_and_runs_once_without_a_call(
    start, pending, database_url, method
):
    first = start()
    first.proxy.set("ada", HOUR_S, method)
    assert pending() == {("ada", method): 0}
    first.server.stop()
    make_due(database_url)
    second = start()
    wait_until(lambda: not pending())
    assert (first.runs, second.runs, second.proxy.read("ada")) == ([], ["ada"], ["ring"])


@on_sqlite
@pytest.mark.parametrize("within_s", [0, HOUR_S])
def test_a_timer_is_neither_early_nor_left_to_the_next_poll(start, monkeypatch, within_s):
    monkeypatch.setattr(timers, "POLL_S", HOUR_S)
    clocks, times = start(Clocks(save_within_s=within_s)), []
    clocks.before = lambda user: times.append(monotonic_s())
    for count in (1, 2):
        set_s = monotonic_s()
        clocks.proxy.set("ada", 0.1)
        wait_until(lambda: len(clocks.proxy.read("ada")) == count)  # noqa: B023
        assert times[-1] >= set_s + 0.099


def test_a_further_call_replaces_or_cancels_only_the_timer_of_its_method(start, pending):
    clocks = start()
    for method in ("_ring", "_ring", "_ring_async", "_remind"):
        clocks.proxy.set("ada", HOUR_S, method)
    clocks.proxy.set("ada", None, "_ring_async")
    clocks.proxy.set("ada", -5, "_ring")
    wait_until(lambda: pending() == {("ada", "_remind"): 0})
    assert clocks.proxy.read("ada") == ["ring"]


@on_sqlite
@pytest.mark.parametrize("delay_s", [None, HOUR_S])
def test_a_timer_that_is_changed_before_its_hold_changes_nothing(start, pending, caplog, delay_s):
    clocks = start()
    clocks.before = lambda user: clocks.proxy.set(user, delay_s)
    clocks.proxy.set("ada", 0)
    wait_until(lambda: clocks.runs and not clocks.server.statistics().unfinished)
    assert clocks.proxy.read("ada") == []
    assert pending() == ({("ada", "_ring"): 0} if delay_s else {})
    assert not [each for each in caplog.records if each.levelname == "ERROR"]


@on_sqlite
def test_a_timer_that_is_cancelled_while_it_waits_for_a_worker_does_not_begin(start, pending):
    clocks, go = start(workers=2), threading.Event()
    clocks.before = lambda user: go.wait(WAIT_S)
    clocks.proxy.set("first", 0)
    wait_until(lambda: clocks.runs)
    clocks.proxy.set("ada", 0)
    wait_until(lambda: any(each.timer and each.timer.key == "ada" for each in calls_of(clocks)))
    clocks.proxy.set("ada", None)
    go.set()
    wait_until(lambda: not (pending() or calls_of(clocks)))
    assert clocks.runs == ["first"]


@on_sqlite
def test_a_timer_that_waits_for_a_change_ends_when_it_is_replaced_or_cancelled(start):
    clocks = start()
    for count in 1, 2:
        clocks.proxy.set("ada", 0, "_wait")
        wait_until(lambda: len(clocks.runs) == count)  # noqa: B023
    clocks.proxy.set("ada", None, "_wait")
    wait_until(lambda: not calls_of(clocks))


@on_sqlite
def test_a_timer_that_waits_for_a_change_begins_once(start, pending):
    clocks = start()
    clocks.proxy.set("ada", 0, "_wait")
    wait_until(lambda: clocks.runs)
    for key in "bob", "cyd", "ada":
        clocks.proxy.set(key, 0)
        wait_until(lambda: (key, "_ring") not in pending())  # noqa: B023
    wait_until(lambda: not pending())
    assert (clocks.runs, clocks.proxy.read("ada")) == (
        ["ada", "bob", "cyd", "ada"],
        ["ring", "waited"],
    )


@on_sqlite
def test_a_timer_is_repeated_if_its_change_of_another_value_is_refused(
    start, pending, database_url
):
    def change_other(user):
        with clocks.other.hold(user) as other:
            other.append("changed")

    clocks = Clocks()
    clocks.other, clocks.before = PerKey.stored(list[str], name="other"), change_other
    start(clocks)
    refusal = "WHEN NEW.name = 'other' BEGIN SELECT RAISE(ABORT, 'no'); END"
    run_sql(database_url, f"CREATE TRIGGER refusal BEFORE INSERT ON libevrpc_values {refusal}")
    clocks.proxy.set("ada", 0, "_remind")
    wait_until(lambda: "FAILED_PRECONDITION" in slots_of(clocks).timers.timer_trouble)
    run_sql(database_url, "DROP TRIGGER refusal")
    wait_until(lambda: not (pending() or slots_of(clocks).timers.timer_trouble))
    select = "SELECT value FROM libevrpc_values WHERE name = 'other'"
    assert run_sql(database_url, select) == [('["changed"]',)]


@on_sqlite
def test_an_exception_undoes_the_timers_of_its_hold(start, pending):
    def step(user):
        clocks.notes.call_later(user, None, clocks._ring)  # noqa: SLF001
        clocks.notes.call_later(user, 0, clocks._remind)  # noqa: SLF001
        raise ValueError

    clocks = start()
    clocks.step = step
    clocks.proxy.set("ada", HOUR_S)
    with fails("UNKNOWN"):
        clocks.proxy.change("ada")
    clocks.proxy.set("ada", HOUR_S, "_ring_async")
    assert pending().keys() == {("ada", "_ring"), ("ada", "_ring_async")}


@on_sqlite
@both_kinds
def test_a_timer_can_set_itself_again(start, pending, method):
    clocks = start()
    again = functools.partial(clocks.notes.call_later, delay_s=0, method=getattr(clocks, method))
    clocks.within = lambda user: len(clocks.runs) < 3 and again(user)
    clocks.proxy.set("ada", 0, method)
    wait_until(lambda: not pending())
    assert clocks.proxy.read("ada") == ["ring"] * 3


@on_sqlite
def test_a_timer_without_an_exclusive_hold_is_removed_when_it_returns(start, pending):
    clocks, seen = start(), []
    clocks.before = lambda user: seen.append(pending())
    clocks.proxy.set("ada", 0, "_remind")
    wait_until(lambda: not pending())
    assert (seen, clocks.runs) == ([{("ada", "_remind"): 0}], ["ada"])


@on_sqlite
@both_kinds
@pytest.mark.parametrize(("when", "runs"), [("before", 4), ("within", 4), ("after", 1)])
def test_a_timer_is_tried_again_until_its_change_is_made(start, pending, method, when, runs):
    clocks, set_s = start(), monotonic_s()
    setattr(clocks, when, failing(3))
    clocks.proxy.set("ada", 0, method)
    wait_until(lambda: not pending())
    assert (clocks.proxy.read("ada"), len(clocks.runs)) == (["ring"], runs)
    assert runs == 1 or monotonic_s() - set_s >= (1 + 2 + 4) * timers.AGAIN_S


@on_sqlite
@pytest.mark.parametrize("is_written", [False, True])
def test_a_failed_commit_neither_loses_nor_repeats_the_change(
    start, pending, monkeypatch, is_written
):
    def fail_once(database, fences, rows):
        if not any(b"ring" in row[3] for row in rows) or not faults:
            return commit(database, fences, rows)
        if faults.pop():
            commit(database, fences, rows)
        database.close()
        raise DatabaseError("the connection has ended")

    commit, faults, clocks = Database.commit, [is_written], start()
    monkeypatch.setattr(Database, "commit", fail_once)
    clocks.proxy.set("ada", 0)
    wait_until(lambda: not (pending() or faults or clocks.server.statistics().unfinished))
    assert (clocks.proxy.read("ada"), len(clocks.runs)) == (["ring"], 1 if is_written else 2)


@on_sqlite
@pytest.mark.parametrize("missing", ["method", "PerKey", "class"])
def test_a_timer_that_a_deploy_has_broken_is_trouble_and_is_kept(
    start, pending, database_url, missing
):
    first = start()
    first.proxy.set("ada", HOUR_S)
    first.server.stop()
    make_due(database_url)
    second = Clocks(name="other" * (missing == "PerKey"))
    if missing == "method":
        second._ring = None  # noqa: SLF001
    elif missing == "class":
        second.notes = PerKey.stored(dict[str, int])
    start(second)
    wait_until(lambda: pending()["ada", "_ring"] > 1 and slots_of(second).timers.late_timers)
    why = "it raises StoredValueError" if missing == "class" else f"its {missing} is missing"
    assert slots_of(second).timers.timer_trouble == f"1 timer failed, last that of _ring: {why}."
    second.server.stop()
    third = start()
    wait_until(lambda: third.proxy.read("ada") == ["ring"])


def test_a_timer_can_delete_its_key_with_all_timers(start, database_url):
    clocks = start()
    clocks.within = clocks.notes.delete
    clocks.proxy.set("ada", HOUR_S, "_remind")
    clocks.proxy.set("ada", 0)
    wait_until(lambda: not run_sql(database_url, "SELECT 1 FROM libevrpc_values"))
    wait_until(lambda: not slots_of(clocks).entries)


@on_sqlite
def test_pending_timers_are_counted_and_keep_no_value_in_memory(start):
    clocks = start(Clocks(idle_s=0.01))
    for key in KEYS:
        clocks.proxy.set(key, HOUR_S)
    wait_until(lambda: slots_of(clocks).timers.pending_timers == len(KEYS))
    wait_until(lambda: not slots_of(clocks).entries)


@on_sqlite
def test_many_slow_timers_leave_workers_for_calls(start, pending, monkeypatch):
    monkeypatch.setattr(timers, "RUNS_MAX", 20)
    clocks, go = start(workers=4), threading.Event()
    clocks.before = lambda user: go.wait(WAIT_S)
    keys = [f"user {number}" for number in range(100)]
    for key in keys:
        clocks.proxy.set(key, 0)
    wait_until(lambda: clocks.server.statistics().unfinished == 20)
    wait_until(lambda: slots_of(clocks).timers.late_timers == len(keys))
    assert len(clocks.runs) == 2
    go.set()
    wait_until(lambda: not pending())
    assert sorted(clocks.runs) == sorted(keys)


@on_sqlite
@pytest.mark.parametrize("key", [b"\xff\x00", -7, uuid.UUID(int=5), "ä"])
def test_the_method_gets_the_key_in_its_type(start, key):
    class Typed:
        def __init__(self):
            self.notes, self.runs = PerKey.stored(list[str]), []

        def set(self, user: type(key)) -> None:
            with self.notes.hold(user):
                self.notes.call_later(user, 0, self._ring)

        def _ring(self, user):
            self.runs.append(user)

    typed = start(libevrpc.service(key="user")(Typed)())
    typed.client.proxy(Typed).set(key)
    wait_until(lambda: typed.runs == [key])


@on_sqlite
@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (lambda clocks: (1, lambda user: None), "needs a method of Clocks"),
        (lambda clocks: (1, Clocks().read), "needs a method of Clocks"),
        (lambda clocks: (1, clocks.set), "takes only the key"),
        (lambda clocks: (math.inf, clocks.read), "delay_s = inf"),
        (lambda clocks: (math.nan, clocks.read), "delay_s = nan"),
        (lambda clocks: ("1", clocks.read), "delay_s = '1'"),
        (lambda clocks: (clocks.notes.delete("ada") or 1, clocks.read), "a deleted key has no"),
    ],
)
def test_a_wrong_timer_is_refused(start, arguments: Any, words):
    clocks = start()
    clocks.step = lambda user: clocks.notes.call_later(user, *arguments(clocks))
    with fails("UNKNOWN", words):
        clocks.proxy.change("ada")


@on_sqlite
def test_only_stored_values_have_timers(start):
    clocks = Clocks()
    clocks.notes = PerKey(lambda user, fence: [])
    with fails("UNKNOWN", "only stored values have timers"):
        start(clocks).proxy.set("ada", 1)


@slow
@pytest.mark.parametrize("database_system", ["sqlite", "postgresql"])
def test_timers_follow_their_keys_and_a_move_repeats_none(
    fleet, database_url, pending, monkeypatch
):
    def tick(clocks):
        ring = clocks._ring  # noqa: SLF001
        clocks.within = lambda user: ends.is_set() or clocks.notes.call_later(user, 0.01, ring)
        return fleet.serve(clocks, database=database_url)

    monkeypatch.setattr(timers, "POLL_S", HOUR_S)
    ends = threading.Event()
    first = tick(Clocks())
    proxy = fleet.client().proxy(Clocks)
    for key in KEYS:
        proxy.set(key, 0)
    second = tick(Clocks())
    owners_among(proxy.where, first, second)
    first.server.stop()
    wait_until(lambda: set(second.runs) == set(KEYS))
    ends.set()
    wait_until(lambda: not pending())
    runs = first.runs + second.runs
    assert {key: len(proxy.read(key)) for key in KEYS} == {key: runs.count(key) for key in KEYS}
