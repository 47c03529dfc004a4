"""The contract of `PerKey.stored`, on SQLite, PostgreSQL and MariaDB."""

import asyncio
import contextlib
import json
import queue
import threading
import uuid
from collections.abc import AsyncIterator, Iterable, Iterator
from dataclasses import dataclass, field

import pytest

import libevrpc
from libevrpc import ConfigError, PerKey, RpcClient, RpcServer, UsageError, testing
from libevrpc.server.keys import handover
from libevrpc.server.keys.database import KEY_BYTES_MAX, VALUE_BYTES_MAX, Database, DatabaseError
from libevrpc.server.keys.values import DROP_COST
from unit_test.support.databases import run_sql
from unit_test.support.fleets import KEYS, counting, fails, keys_of, owners_among
from unit_test.support.rpc import WAIT_S, wait_until

pytestmark = pytest.mark.live
slow = pytest.mark.slow
on_sqlite = pytest.mark.parametrize("database_system", ["sqlite"])


@dataclass
class Cart:
    items: list[str] = field(default_factory=list)


class FullError(Exception):
    pass


@libevrpc.service(key="user", errors=[FullError])
class Carts:
    """Attributes: `step` runs within the holds of `run`; `seen` has the end of each block."""

    address = ""

    def __init__(self, kind=Cart, **options):
        self.carts = PerKey.stored(kind, **options)
        self.step, self.seen = bool, []

    def where(self, user: str) -> str:
        return self.address

    def add(self, user: str, item: str = "") -> int:
        with self.carts.hold(user) as cart:
            cart.items.append(item)
        self.seen.append(item)
        return len(cart.items)

    async def add_async(self, user: str, item: str = "") -> int:
        async with self.carts.hold(user) as cart:
            cart.items.append(item)
        self.seen.append(item)
        return len(cart.items)

    def read(self, user: str) -> list[str]:
        with self.carts.hold(user, shared=True) as cart:
            self.seen.append("read")
            return cart.items

    def refuse(self, user: str) -> None:
        if self.read(user):
            raise FullError

    def run(self, user: str, shared: bool = False) -> None:
        with self.carts.hold(user, shared=shared) as cart:
            self.step(cart)

    async def run_async(self, user: str, shared: bool = False) -> None:
        async with self.carts.hold(user, shared=shared) as cart:
            if asyncio.iscoroutine(waits := self.step(cart)):
                await waits

    def later(self, user: str, within: bool = False) -> int:
        reply = libevrpc.current_controller().defer().reply
        with self.carts.hold(user) as cart:
            cart.items.append("later")
            if within:
                reply(0)
        reply(len(cart.items))
        self.seen.append("later")

    def stream(self, user: str, within: bool = False) -> Iterator[int]:
        with self.carts.hold(user) as cart:
            cart.items.append("stream")
            if within:
                yield 0
        self.seen.append("stream")
        yield len(cart.items)

    async def stream_async(self, user: str, within: bool = False) -> AsyncIterator[int]:
        async with self.carts.hold(user) as cart:
            cart.items.append("stream")
            if within:
                yield 0
        self.seen.append("stream")
        yield len(cart.items)

    def upload(self, user: str, items: Iterable[str]) -> int:
        return [self.add(user, each) for each in items][-1]


@pytest.fixture
def start(database_url):
    """Give a function that serves `Carts`, which get the attributes `server`, `client`, `proxy`."""
    with contextlib.ExitStack() as stack:

        def start(carts=None, **settings):
            carts = carts or Carts()
            served = stack.enter_context(testing.serve(carts, database=database_url, **settings))
            carts.server, carts.client = served.server, served.client
            carts.proxy = served.client.proxy(Carts, timeout_s=WAIT_S)
            return carts

        yield start


@pytest.fixture
def rows(database_url):
    """Give a function that returns the parsed rows by key, as an operator would read them."""

    def rows():
        found = run_sql(database_url, "SELECT v.key, v.value FROM libevrpc_values v")
        return {bytes(k).decode(): v if type(v) is dict else json.loads(v) for k, v in found}

    return rows


class Commits:
    """Holds commits back while `may_go` is clear, and fails some before or after they are done."""

    def __init__(self, commit):
        self.commit, self.sizes, self.faults = commit, [], []
        self.may_go = threading.Event()
        self.may_go.set()

    def __call__(self, database, fences, rows):
        self.sizes.append(len(rows))
        assert self.may_go.wait(WAIT_S)
        fault = self.faults.pop(0) if self.faults else ""
        result = None if fault == "before" else self.commit(database, fences, rows)
        if fault:
            database.close()
            raise DatabaseError("the connection has ended")
        return result


@pytest.fixture
def commits(monkeypatch):
    made = Commits(Database.commit)
    monkeypatch.setattr(Database, "commit", lambda *arguments: made(*arguments))
    yield made
    made.may_go.set()


def begin(carts, method, *arguments):
    """Start a call, and wait until its handler has held the value."""
    count = len(carts.seen)
    future = carts.client.future(f"Carts.{method}", *arguments, timeout_s=WAIT_S)
    wait_until(lambda: len(carts.seen) > count)
    return future


# -- an answered change is stored -----------------------------------------------------------


@pytest.mark.parametrize("method", ["add", "add_async"])
def test_an_answered_change_is_in_its_row_and_survives_its_server(start, rows, method):
    first = start(Carts(size_max=2))
    for count in (1, 2):
        for user in ("ada", "Ada", "ada ", "nul\0", ""):
            assert getattr(first.proxy, method)(user, "bolt\0 é") == count
            assert rows()[user] == {"items": ["bolt\0 é"] * count}
    assert start().proxy.add("ada") == 3


@pytest.mark.parametrize("within_s", [0, 1000])
def test_only_an_exclusive_hold_adds_the_row_of_a_new_key(start, rows, within_s):
    carts = start(Carts(save_within_s=within_s))
    assert (carts.proxy.read("ada"), carts.proxy.read("bob")) == ([], [])
    carts.proxy.run("bob")
    carts.server.stop()
    assert rows() == {"bob": {"items": []}}


def test_a_random_default_is_stored_by_the_first_read(start):
    @dataclass
    class Numbered:
        items: list[str] = field(default_factory=lambda: [uuid.uuid4().hex])

    assert start(Carts(Numbered)).proxy.read("ada") == start(Carts(Numbered)).proxy.read("ada")


def test_waiting_calls_share_a_commit_and_keep_no_worker(start, commits):
    carts = start(workers=2)
    users = [f"user {each % 10}" for each in range(30)]
    for user in users[:10]:
        carts.proxy.read(user)
    commits.may_go.clear()
    commits.sizes.clear()
    calls = [begin(carts, "add", "user 0")]
    wait_until(lambda: commits.sizes)
    calls += [begin(carts, "add", user) for user in users]
    assert not any(each.done() for each in calls)
    commits.may_go.set()
    assert sum(each.result() for each in calls) == 10 + 9 * 6
    assert commits.sizes == [1, 10]


@pytest.mark.parametrize("fault", ["", "before", "after"])
def test_nothing_leaves_before_its_commit_and_all_fails_with_it(start, commits, pool, fault):
    carts = start()
    carts.proxy.read("ada")
    commits.may_go.clear()
    commits.sizes.clear()
    commits.faults.append(fault)
    calls = [begin(carts, "add", "ada", "first")]
    wait_until(lambda: commits.sizes)
    calls += [begin(carts, each, "ada") for each in ("read", "add_async", "later", "refuse")]
    for method in (carts.proxy.stream, carts.proxy.stream_async):
        count = len(carts.seen)
        calls.append(pool.submit(lambda method=method: next(method("ada"))))
        wait_until(lambda count=count: len(carts.seen) > count)
    carts.proxy.where("ada")
    assert not any(each.done() for each in calls)
    commits.may_go.set()
    if fault:
        for each in calls:
            with fails("UNAVAILABLE", "stored"):
                each.result()
        assert carts.proxy.read("ada") == ["first"] * (fault == "after")  # None was repeated.
    else:
        with fails("FAILED_PRECONDITION"):
            calls.pop(4).result()
        assert [each.result() for each in calls] == [1, ["first"], 2, 3, 4, 5]


@on_sqlite
def test_a_failed_commit_fails_the_current_holder_but_not_those_who_wait(start, commits):
    carts, entered, release = start(), threading.Event(), threading.Event()
    carts.step = lambda cart: (cart.items.append("held"), entered.set(), release.wait(WAIT_S))
    carts.proxy.read("ada")
    commits.may_go.clear()
    commits.faults.append("before")
    first = begin(carts, "add", "ada")
    holder = carts.client.future("Carts.run", "ada")
    assert entered.wait(WAIT_S)
    waiter = carts.client.future("Carts.add_async", "ada", "waiter")
    asyncio_is_through = carts.client.future("Carts.add_async", "bob")
    wait_until(lambda: carts.server.statistics().in_flight == 4)
    commits.may_go.set()
    assert first.exception()
    release.set()
    with fails("UNAVAILABLE", "not stored"):
        holder.result()
    assert (waiter.result(), asyncio_is_through.result()) == (1, 1)
    assert carts.proxy.read("ada") == ["waiter"]


@on_sqlite
def test_a_raw_stream_and_the_deferred_reply_of_another_call_wait_too(start, commits):
    class Talking(Carts):
        def park(self, user: str, controller) -> int:
            parked.append(controller.defer().reply)

        def talk(self, user: str, controller) -> None:
            stream = controller.accept_stream(None)
            for _ in stream:
                count = self.add(user)
                parked.pop()(count)
                stream.send(b"%d" % count)

    carts, parked = start(libevrpc.service(name="Carts", key="user")(Talking)()), []
    carts.proxy.read("ada")
    poll = carts.client.future("Carts.park", "ada")
    wait_until(lambda: parked)
    with carts.client.open_stream("Carts.talk", "ada") as stream:
        commits.may_go.clear()
        stream.send(b"")
        wait_until(lambda: not parked)
        with pytest.raises(TimeoutError):
            stream.receive(0.05)
        assert not poll.done()
        commits.may_go.set()
        assert (stream.receive(WAIT_S), poll.result(), carts.proxy.add("ada")) == (b"1", 1, 2)


@on_sqlite
def test_a_call_that_waits_for_its_commit_ends_at_its_deadline(start, commits):
    carts = start()
    carts.proxy.read("ada")
    commits.may_go.clear()
    impatient = carts.client.proxy(Carts, timeout_s=0.1)
    for call in (impatient.add, lambda user: list(impatient.stream(user))):
        with fails("DEADLINE_EXCEEDED"):
            call("ada")
    wait_until(lambda: not carts.server.statistics().unfinished)


@on_sqlite
def test_a_commit_goes_on_without_the_callers_that_have_left(start, commits):
    carts = start()
    carts.proxy.read("ada")
    commits.may_go.clear()
    with RpcClient(carts.server.address) as leaving:
        for _ in range(3):
            leaving.future("Carts.add", "ada")
        wait_until(lambda: len(carts.seen) == 4)
        connections = carts.server.statistics().connections
    wait_until(lambda: carts.server.statistics().connections < connections)
    staying = begin(carts, "add", "ada")
    commits.may_go.set()
    assert (staying.result(), carts.proxy.add("ada")) == (4, 5)


def test_a_former_owner_answers_nothing(start, rows):
    former, later = start(), start()
    assert [former.proxy.add("ada"), former.proxy.add("bob"), later.proxy.add("ada")] == [1, 1, 2]
    for call, user in [(former.proxy.read, "ada"), (former.proxy.add, "bob")] * 2:
        with fails("UNAVAILABLE", "another server"):
            call(user)
    assert [len(each["items"]) for _, each in sorted(rows().items())] == [2, 1]


def test_a_single_server_starts_above_the_stored_fences(start, database_url):
    start().proxy.add("ada")
    run_sql(database_url, f"UPDATE libevrpc_fences SET fence = {2**62}")
    assert start().proxy.add("ada") == 2


@pytest.mark.parametrize("database_system", ["postgresql", "mariadb"])
def test_a_value_that_the_database_refuses_fails_no_other_key(start, commits, database_url):
    carts = start()
    check = "CHECK (length(concat(value)) < 50)"
    run_sql(database_url, f"ALTER TABLE libevrpc_values ADD CONSTRAINT is_short {check}")
    for user in ("first", "ada", "bob"):
        carts.proxy.read(user)
    commits.may_go.clear()
    calls = [begin(carts, "add", *each) for each in (["first"], ["ada", "x" * 50], ["bob"])]
    commits.may_go.set()
    with fails("FAILED_PRECONDITION", "refused"):
        calls[1].result()
    assert (calls[2].result(), carts.proxy.add("ada")) == (1, 1)


@slow
@pytest.mark.parametrize("fault", ["kill", "freeze"])
def test_calls_fail_while_the_database_is_away(start, database_server, monkeypatch, caplog, fault):
    monkeypatch.setattr("libevrpc.server.keys.store.HUNG_S", 1.0)
    carts = start()
    assert carts.proxy.add("ada") == 1
    getattr(database_server, fault)()
    for call in (carts.proxy.read, carts.proxy.add):
        with fails("UNAVAILABLE"):
            call("ada")
    assert "the database has failed" in caplog.text
    monkeypatch.undo()
    database_server.start() if fault == "kill" else database_server.thaw()
    assert carts.proxy.add("ada") == 2
    assert "the database answers again" in caplog.text


@slow
def test_moves_and_stops_keep_all_counts(fleet, database_url):
    first, second = (fleet.serve(Carts(size_max=8), database=database_url) for _ in "ab")
    routed, direct = fleet.client().proxy(Carts), fleet.client(second.address).proxy(Carts)
    with counting(routed.add, routed.add_async, direct.add):
        owners_among(direct.where, first, second)
        first.server.stop()
        third = fleet.serve(Carts(), database=database_url)
        owners_among(direct.where, second, third)


@slow
@on_sqlite
def test_a_move_closes_only_a_few_slots_while_their_commit_is_slow(
    fleet, database_url, commits, monkeypatch
):
    monkeypatch.setattr(handover, "BACKLOG_MAX", DROP_COST)  # This is room for one value.
    first, second = (fleet.serve(Carts(save_within_s=1000), database=database_url) for _ in "ab")
    routed = fleet.client().proxy(Carts)
    keys = keys_of(first, owners_among(routed.where, first, second))
    for key in keys:
        routed.add(key)
    commits.may_go.clear()
    first.server.drain()
    wait_until(lambda: any(commits.sizes))
    threading.Event().wait(0.3)  # This is time enough to close all other slots.
    commits.may_go.set()
    assert first.server.drain(wait_s=WAIT_S)  # A call would open its closed slot again.
    assert max(commits.sizes) == 1 < sum(commits.sizes)


# -- a hold is all or nothing ---------------------------------------------------------------


def spoil_and_raise(cart):
    cart.items.append("spoilt")
    raise FullError


@pytest.mark.parametrize("method", ["run", "run_async"])
@pytest.mark.parametrize(
    ("step", "shared", "code", "words"),
    [
        (spoil_and_raise, False, "FAILED_PRECONDITION", ""),
        (spoil_and_raise, True, "FAILED_PRECONDITION", ""),
        (lambda cart: cart.items.append("spoilt"), True, "UNKNOWN", "shared hold"),
        (lambda cart: cart.items.append(1), False, "UNKNOWN", "items"),
        (lambda cart: cart.items.append("x" * VALUE_BYTES_MAX), False, "RESOURCE_EXH", "at most"),
    ],
)
@on_sqlite
def test_a_hold_that_fails_undoes_only_itself(start, commits, method, step, shared, code, words):
    carts = start()
    carts.step = lambda cart: (carts.seen.append(None), step(cart))
    carts.proxy.add("ada", "stored")
    commits.may_go.clear()
    before, failing = begin(carts, "add", "ada", "before"), begin(carts, method, "ada", shared)
    after = begin(carts, "add", "ada", "after")
    commits.may_go.set()
    with fails(code, words):
        failing.result()
    assert (before.result(), after.result()) == (2, 3)
    assert start().proxy.read("ada") == ["stored", "before", "after"]


@pytest.mark.parametrize("method", ["run", "run_async"])
def test_a_cancelled_hold_is_undone(start, method):
    def step(cart):
        cart.items.append("half")
        carts.seen.append(None)
        if method == "run_async":
            return asyncio.sleep(WAIT_S)
        return libevrpc.current_controller().wait_cancelled(WAIT_S)

    carts = start()
    carts.step = step
    begin(carts, method, "ada").cancel()
    assert carts.proxy.read("ada") == []


@pytest.mark.parametrize("method", ["stream", "stream_async", "later"])
@on_sqlite
def test_a_message_within_an_exclusive_hold_is_an_error(start, method):
    carts = start()
    with fails("UNKNOWN", "behind the block"):
        list(getattr(carts.proxy, method)("ada", within=True))
    assert carts.proxy.read("ada") == []


@on_sqlite
def test_a_stream_of_requests_gives_up_its_turn_while_it_waits(start, pool):
    carts, items = start(), queue.SimpleQueue()
    upload = pool.submit(carts.proxy.upload, "ada", iter(items.get, None))
    items.put("first")
    wait_until(lambda: carts.seen)
    assert carts.proxy.add("ada") == 2
    items.put("last")
    items.put(None)
    assert upload.result() == 3


@on_sqlite
def test_a_result_is_encoded_before_the_next_call_changes_it(start, pool):
    @libevrpc.converter
    def slow_to_encode(call):
        yield
        if call.method == "read":
            later.append(pool.submit(other.add, "ada"))
            wait_until(lambda: carts.server.statistics().in_flight == 2)
            threading.Event().wait(0.05)

    carts, later = start(interceptors=[slow_to_encode]), []
    other = carts.proxy
    assert (carts.proxy.read("ada"), later[0].result()) == ([], 1)


def test_the_largest_key_and_values_are_stored(start, commits):
    carts = start()
    users, item = ["é" * (KEY_BYTES_MAX // 2), "ada", "bob"], "'" * (VALUE_BYTES_MAX - 14)
    for user in users:
        carts.proxy.read(user)
    commits.may_go.clear()
    calls = [begin(carts, "add", user, item) for user in users]
    commits.may_go.set()
    assert [each.result() for each in calls] == [1, 1, 1]
    assert start().proxy.read(users[0]) == [item]
    with fails("INVALID_ARGUMENT", f"at most {KEY_BYTES_MAX}"):
        carts.proxy.add(users[0] + "x")


# -- deploys --------------------------------------------------------------------------------


def test_older_code_keeps_the_fields_of_newer_code(start, rows):
    @dataclass
    class Newer(Cart):
        coupon: str = ""

    start().proxy.add("ada", "bolt")
    newer = start(Carts(Newer))
    assert (newer.proxy.read("ada"), rows()) == (["bolt"], {"ada": {"items": ["bolt"]}})
    newer.step = lambda cart: setattr(cart, "coupon", "spring")
    newer.proxy.run("ada")
    older = start()
    older.step = spoil_and_raise
    with pytest.raises(FullError):
        older.proxy.run("ada")
    older.proxy.add("ada", "nut")
    assert rows() == {"ada": {"items": ["bolt", "nut"], "coupon": "spring"}}


def test_a_row_that_does_not_fit_fails_its_key_until_it_is_mended(
    start, rows, database_url, caplog
):
    start().proxy.add("ada")
    run_sql(database_url, """UPDATE libevrpc_values SET value = '{"items": "bolt"}'""")
    carts = start()
    with fails("UNKNOWN", "items"):
        carts.proxy.add("ada")
    assert "key='ada'" in caplog.text
    assert (carts.proxy.add("bob"), rows()["ada"]) == (1, {"items": "bolt"})
    run_sql(database_url, """UPDATE libevrpc_values SET value = '{"items": ["nut"]}'""")
    assert carts.proxy.read("ada") == ["nut"]
    run_sql(database_url, """UPDATE libevrpc_values SET value = '{"items": "bolt"}'""")
    with fails("UNKNOWN", "has returned None"):
        start(Carts(upgrade=dict.clear)).proxy.read("ada")
    upgraded = start(Carts(upgrade=lambda old: {"items": old["items"].split()}))
    assert upgraded.proxy.add("ada") == 2


# -- save_within_s --------------------------------------------------------------------------


def test_a_late_write_answers_at_once_and_is_repeated_until_it_succeeds(start, rows, commits):
    carts = start(Carts(save_within_s=0.05))
    carts.proxy.read("ada")
    commits.may_go.clear()
    commits.faults += ["after", "before", "after"]
    assert [carts.proxy.add("ada", item) for item in "ab"] == [1, 2]
    commits.may_go.set()
    wait_until(lambda: not commits.faults)
    assert carts.proxy.add("ada", "c") == 3
    wait_until(lambda: rows() == {"ada": {"items": ["a", "b", "c"]}})


@pytest.mark.parametrize("within_s", [1000, float("inf")])
def test_an_eviction_and_a_stop_write_early(start, rows, within_s):
    carts = start(Carts(save_within_s=within_s, size_max=4))
    assert [carts.proxy.add(key) for key in KEYS * 2] == [1] * len(KEYS) + [2] * len(KEYS)
    carts.server.stop()
    assert rows() == {key: {"items": ["", ""]} for key in KEYS}


def test_a_former_owner_with_late_writes_stops_answering_and_overwrites_nothing(
    start, rows, caplog
):
    former = start(Carts(save_within_s=0.05))
    former.proxy.read("ada")
    start().proxy.add("ada", "later")
    wait_until(lambda: "another server has raised" in caplog.text)
    with fails("UNAVAILABLE", "another server"):
        former.proxy.add("ada", "former")
    former.server.stop()
    assert rows() == {"ada": {"items": ["later"]}}


# -- setups ---------------------------------------------------------------------------------


def test_a_server_without_a_database_does_not_start():
    server = RpcServer("127.0.0.1:0")
    server.add_object(Carts())
    with pytest.raises(ConfigError, match="Carts has stored values.*database"):
        server.start()


def test_a_server_whose_database_cannot_be_opened_does_not_start(tmp_path):
    with pytest.raises(ConfigError, match="database"), testing.serve(Carts(), database=tmp_path):
        pytest.fail("it has started")


@on_sqlite
def test_further_stored_values_need_names_and_must_be_attributes(start):
    def add_wish(cart):
        with carts.wishes.hold("ada") as wishes:
            wishes.items.append("wish")

    carts = Carts()
    carts.wishes, carts.step = PerKey.stored(Cart), add_wish
    with pytest.raises(UsageError, match="name="):
        start(carts)
    carts.wishes = PerKey.stored(Cart, name="wishes")
    start(carts).proxy.run("ada")
    assert (start().proxy.read("ada"), start(Carts(name="wishes")).proxy.read("ada")) == (
        [],
        ["wish"],
    )
    carts.wishes = PerKey.stored(Cart, name="too late")
    carts.carts = PerKey(slice)
    with fails("UNKNOWN", "attribute of the service"):
        carts.proxy.run("ada")


@pytest.mark.parametrize("wrong", [{"name": 1}, {"name": "\0"}, {"size_max": None}])
def test_wrong_arguments_are_refused(wrong):
    with pytest.raises(UsageError, match=next(iter(wrong))):
        PerKey.stored(Cart, **wrong)


def test_a_service_that_may_spill_has_no_stored_values():
    @libevrpc.service(key="user", spill=True)
    class Cache:
        carts = PerKey.stored(Cart)

        def read(self, user: str) -> None:
            return None

    with pytest.raises(UsageError, match="may spill"):
        testing.serve(Cache())
