"""`until=`, the streams of a key that moves, and the end of a key: `delete` and `idle_s`."""

import asyncio
import contextlib
import math
import queue
import threading
from collections.abc import AsyncIterator, Iterator
from urllib.request import Request, urlopen

import pytest

import libevrpc
from libevrpc import PerKey, RpcClient, UsageError, testing
from libevrpc.server.keys.database import Database, DatabaseError
from libevrpc.server.keys.stored import StoredValues
from unit_test.support.databases import run_sql
from unit_test.support.fleets import fails, keys_of, owners_among
from unit_test.support.rpc import WAIT_S, wait_until

pytestmark = pytest.mark.live
slow = pytest.mark.slow
KINDS = {"memory": None, "saved first": 0, "saved later": 0.05, "closed": math.inf}
any_kind = pytest.mark.parametrize("kind", [*KINDS, "stored", "stored later"])


@libevrpc.service(key="room")
class Rooms:
    """Attributes: `seen` has each step of a handler, and `go` lets the slow ones end."""

    address = ""

    def __init__(self, kind="stored", saved=None, **options):
        self.saved = {} if saved is None else saved
        self.seen, self.go = [], threading.Event()
        if kind.startswith("stored"):
            self.texts = PerKey.stored(list[str], save_within_s=0.05 * ("later" in kind), **options)
        else:
            save = None if kind == "memory" else self._save
            self.texts = PerKey(self._load, save, save_within_s=KINDS[kind], **options)

    def _load(self, room, fence):
        self.seen.append(f"load {room}")
        return [*self.saved.get(room, ())]

    def _save(self, room, texts):
        self.saved[room] = [*texts]

    def _beyond(self, count):
        def is_ready(texts):
            self.seen.append("asked")
            return len(texts) > count

        return is_ready

    def where(self, room: str) -> str:
        return self.address

    def post(self, room: str, text: str = "hi") -> int:
        with self.texts.hold(room) as texts:
            texts.append(text)
            return len(texts)

    def read(self, room: str) -> list[str]:
        with self.texts.hold(room, shared=True) as texts:
            return texts

    def block(self, room: str) -> None:
        with self.texts.hold(room):
            self.seen.append("blocks")
            self.go.wait(WAIT_S)

    def end(self, room: str, *, fail: bool = False) -> None:
        with self.texts.hold(room) as texts:
            self.saved.pop(room, None)
            self.texts.delete(room)
            texts.append("too late")
            if fail:
                raise ValueError

    async def poll(self, room: str, seen: int) -> list[str]:
        async with self.texts.hold(room, shared=True, until=self._beyond(seen)) as texts:
            return texts[seen:]

    async def take(self, room: str) -> str:
        async with self.texts.hold(room, until=self._beyond(0)) as texts:
            return texts.pop(0)

    async def until_empty(self, room: str) -> None:
        async with self.texts.hold(room, shared=True, until=lambda t: not self._beyond(0)(t)):
            pass

    async def follow(self, room: str, seen: int = 0) -> AsyncIterator[str]:
        while True:
            for text in await self.poll(room, seen):
                seen += 1
                yield text

    async def talk(self, room: str, texts: AsyncIterator[str]) -> AsyncIterator[str]:
        async def post_all():
            async for text in texts:
                async with self.texts.hold(room) as held:
                    held.append(text)
                    await asyncio.sleep(0)

        posting = asyncio.create_task(post_all())
        try:
            async for text in self.follow(room):
                yield text
        finally:
            posting.cancel()

    async def nest(self, room: str, *, is_outer: bool) -> None:
        outer, inner = (bool, None) if is_outer else (None, bool)
        async with self.texts.hold(room, until=outer), self.texts.hold(room, until=inner):
            pass

    async def scribble(self, room: str) -> None:
        async with self.texts.hold(room, shared=True, until=self._beyond(0)) as texts:
            texts.append("scribble")
        await asyncio.sleep(0)  # So it is still a holder in the blocks of the others.

    async def misuse(self, room: str, how: str) -> None:
        async def is_ready(texts):
            return True

        if how == "with":
            with self.texts.hold(room, until=bool):
                pass
        async with self.texts.hold(room, shared=True, until=is_ready if how == "async" else None):
            if how == "shared":
                self.texts.delete(room)
        if how == "after":
            async with self.texts.hold(room):
                pass
            self.texts.delete(room)

    async def stay(self, room: str) -> AsyncIterator[str]:
        async with self.texts.hold(room) as texts:
            texts.append("came")
        try:
            yield "welcome"
            await asyncio.Event().wait()
        finally:
            self.seen.append("leaves")
            async with self.texts.hold(room) as texts:
                texts.append("left")

    def stay_plain(self, room: str) -> Iterator[str]:
        self.post(room, "came")
        try:
            yield "welcome"
            libevrpc.current_controller().wait_cancelled(WAIT_S)
        finally:
            self.seen.append("leaves")
            self.post(room, "left")

    async def visit(self, room: str) -> AsyncIterator[str]:
        """Leave by itself, so that a cancel can meet its `finally`."""
        async with self.texts.hold(room) as texts:
            texts.append("came")
        yield "welcome"
        await asyncio.to_thread(wait_until, lambda: "blocks" in self.seen)
        self.seen.append("leaves")
        async with self.texts.hold(room) as texts:
            texts.append("left")
        await asyncio.Event().wait()

    def linger(self, room: str, *, holds: bool) -> Iterator[str]:
        """Take no notice of the end of its call."""
        with self.texts.hold(room, shared=True) if holds else contextlib.nullcontext():
            yield "welcome"
            self.go.wait(3 * WAIT_S)
        self.post(room, "left")


@pytest.fixture
def database(tmp_path):
    return str(tmp_path / "values.db")


@pytest.fixture
def start(database):
    """Give a function that serves `Rooms`, which get the attributes `server`, `client`, `proxy`."""
    with contextlib.ExitStack() as stack:

        def start(rooms, **settings):
            served = stack.enter_context(testing.serve(rooms, database=database, **settings))
            stack.callback(rooms.go.set)
            rooms.server, rooms.client = served.server, served.client
            rooms.proxy = served.client.proxy(Rooms, timeout_s=WAIT_S)
            return rooms

        yield start


def waiting(rooms, method, *arguments, **options):
    """Start a call, and wait until it has found its condition false."""
    count = rooms.seen.count("asked")
    options = {"timeout_s": WAIT_S} | options
    future = rooms.client.future(f"Rooms.{method}", *arguments, **options)
    wait_until(lambda: rooms.seen.count("asked") > count)
    return future


def entries_of(rooms):
    [service] = rooms.server._parts.services.keys._services()  # noqa: SLF001
    with service.slots.lock:
        return {entry.key: entry for each in service.slots.entries.values() for entry in each}


def in_memory(rooms):
    return set(entries_of(rooms))


# -- waiting for a change -------------------------------------------------------------------


@any_kind
def test_a_waiter_gets_the_change_that_it_waits_for_and_holds_nothing_meanwhile(start, kind):
    rooms = start(Rooms(kind))
    first, second = waiting(rooms, "poll", "a", 0), waiting(rooms, "poll", "a", 1)
    assert (rooms.proxy.post("a", "x"), first.result()) == (1, ["x"])
    assert not second.done()
    assert (rooms.proxy.post("a", "y"), second.result()) == (2, ["y"])
    assert rooms.proxy.poll("a", 0) == ["x", "y"]


@any_kind
def test_exclusive_waiters_take_their_turns_in_order(start, kind):
    rooms = start(Rooms(kind))
    takers = [waiting(rooms, "take", "a") for _ in range(3)]
    for text in "xyz":
        rooms.proxy.post("a", text)
    assert [each.result() for each in takers] == ["x", "y", "z"]


@pytest.mark.parametrize("kind", ["memory", "stored"])
def test_subscribers_miss_nothing_and_one_that_does_not_read_delays_nobody(start, kind, pool):
    rooms = start(Rooms(kind))
    texts = [f"{number} " + "x" * 40_000 for number in range(60)]
    with contextlib.ExitStack() as stack:
        stalled, *streams = (
            stack.enter_context(contextlib.closing(rooms.proxy.follow("a"))) for _ in range(4)
        )
        rooms.proxy.post("a", texts[0])
        assert next(stalled) == texts[0]
        reads = [pool.submit(lambda s: [next(s) for _ in texts], each) for each in streams]
        for text in texts[1:]:
            rooms.proxy.post("a", text)
        assert all(each.result(WAIT_S) == texts for each in reads)


def test_waiters_take_no_place_in_a_limit(start):
    rooms = start(Rooms(), concurrency_max="Rooms.poll=1")
    polls = []
    for _ in range(3):
        polls.append(waiting(rooms, "poll", "a", 0))
        rooms.proxy.until_empty("a")  # It follows on the same loop, so the other waits by now.
    rooms.proxy.post("a")
    assert [each.result() for each in polls] == [["hi"]] * 3


@pytest.mark.parametrize("wire", ["prpc", "grpc"])
def test_waiters_take_no_place_on_their_connection_and_are_no_slow_calls(start, wire):
    rooms = start(Rooms(), calls_per_connection_max=4, slow_call_s=0.001)
    with RpcClient(rooms.server.address, wire=wire, calls_per_connection_max=4) as rooms.client:
        polls = [waiting(rooms, "poll", "a", 0) for _ in range(12)]
        blocked = rooms.client.future("Rooms.block", "b", timeout_s=WAIT_S)
        rooms.client.call("Rooms.post", "a", timeout_s=WAIT_S)
        wait_until(lambda: "blocks" in rooms.seen)
        threading.Timer(0.002, rooms.go.set).start()
        blocked.result()
        assert [each.result() for each in polls] == [["hi"]] * 12
    with urlopen(f"http://{rooms.server.address}/rpcz", timeout=WAIT_S) as page:
        text = page.read().decode()
    assert ("Rooms/block" in text, "Rooms/poll" in text) == (True, False)


@pytest.mark.parametrize("kind", ["memory", "stored"])
def test_one_task_of_a_stream_can_wait_while_another_changes_the_value(start, kind):
    rooms, texts = start(Rooms(kind)), queue.SimpleQueue()
    with contextlib.closing(rooms.proxy.talk("a", iter(texts.get, None))) as stream:
        for burst in "x", "abcdef", "y":
            for text in burst:
                texts.put(text)
            assert [next(stream) for _ in burst] == [*burst]
        texts.put(None)


@pytest.mark.parametrize("is_outer", [False, True])
def test_a_wait_does_not_nest_either(start, is_outer):
    rooms = start(Rooms())
    rooms.proxy.post("a")
    with fails("UNKNOWN", "holds do not nest"):
        rooms.proxy.nest("a", is_outer=is_outer)


def test_a_wait_ends_with_its_deadline_and_leaves_nothing_behind(start):
    rooms = start(Rooms("memory", idle_s=0.05))
    with fails("DEADLINE_EXCEEDED"):
        rooms.client.call("Rooms.poll", "a", 0, timeout_s=0.2)
    wait_until(lambda: not (in_memory(rooms) or rooms.server.statistics().unfinished))


def test_a_stop_does_not_wait_for_waiters(start):
    rooms = start(Rooms())
    poll = waiting(rooms, "poll", "a", 0, timeout_s=9 * WAIT_S)
    rooms.server.stop(9 * WAIT_S)
    with fails("UNAVAILABLE", "gives up the key"):
        poll.result()


def test_a_waiter_sees_no_change_whose_commit_fails(start, monkeypatch):
    def fail_for_bad(database, fences, rows):
        if any(b"bad" in row[3] for row in rows):
            raise DatabaseError("the connection has ended")
        return commit(database, fences, rows)

    commit, rooms = Database.commit, start(Rooms())
    monkeypatch.setattr(Database, "commit", fail_for_bad)
    first, second = waiting(rooms, "poll", "a", 0), waiting(rooms, "poll", "a", 1)
    with fails("UNAVAILABLE"):
        rooms.proxy.post("a", "bad")
    assert (rooms.proxy.post("a", "x"), first.result()) == (1, ["x"])
    assert (rooms.proxy.post("a", "y"), second.result()) == (2, ["y"])


def test_a_waiter_sees_a_change_that_restores_the_row(start, monkeypatch):
    def held_back(*arguments):
        rooms.seen.append("commits")
        assert rooms.go.wait(WAIT_S)
        return commit(*arguments)

    commit, rooms = Database.commit, start(Rooms())
    rooms.proxy.post("a")
    rooms.proxy.take("a")
    monkeypatch.setattr(Database, "commit", held_back)
    rooms.client.future("Rooms.post", "other", timeout_s=WAIT_S)
    wait_until(lambda: "commits" in rooms.seen)
    rooms.client.future("Rooms.post", "a", timeout_s=WAIT_S)
    wait_until(lambda: entries_of(rooms)["a"].data == b'["hi"]')
    emptied = waiting(rooms, "until_empty", "a")
    waiting(rooms, "take", "a")
    wait_until(lambda: entries_of(rooms)["a"].data == b"[]")
    rooms.go.set()
    assert emptied.result() is None


@pytest.mark.parametrize("kind", ["stored", "stored later"])
def test_one_change_writes_the_value_once_for_all_its_readers(start, monkeypatch, kind):
    def written(*arguments):
        writes.append(None)
        return write(*arguments)

    write, writes, rooms = StoredValues.written, [], start(Rooms(kind))
    rooms.proxy.post("a")
    with contextlib.ExitStack() as stack:
        streams = [
            stack.enter_context(contextlib.closing(rooms.proxy.follow("a"))) for _ in "x" * 20
        ]
        assert [next(each) for each in streams] == ["hi"] * 20
        rooms.proxy.until_empty("b")  # It follows on the same loop, so the others wait by now.
        monkeypatch.setattr(StoredValues, "written", written)
        rooms.proxy.post("a")
        assert [next(each) for each in streams] == ["hi"] * 20
    assert len(writes) == 2


@pytest.mark.parametrize("last_wants", [0, 9])
def test_a_change_by_a_woken_reader_is_never_stored(start, last_wants):
    rooms = start(Rooms())
    scribble, last = waiting(rooms, "scribble", "a"), waiting(rooms, "poll", "a", last_wants)
    rooms.proxy.post("a")
    scribble.result()
    if not last_wants:
        with fails("UNKNOWN", "changed under a shared hold"):
            last.result()
    assert (rooms.proxy.post("a"), rooms.proxy.read("a")) == (2, ["hi", "hi"])


@pytest.mark.parametrize(
    ("how", "words"),
    [
        ("with", "write `async with`"),
        ("async", "not an async one"),
        ("shared", r"delete\(\) works only within the block"),
        ("after", r"delete\(\) works only within the block"),
    ],
)
def test_a_wrong_use_is_named_and_keeps_no_hold(start, how, words):
    rooms = start(Rooms())
    with fails("UNKNOWN", words):
        rooms.proxy.misuse("a", how)
    assert rooms.proxy.post("a") == 1


def test_an_event_for_a_browser_waits_for_its_commit(start, monkeypatch):
    def fail(*_):
        raise DatabaseError("the connection has ended")

    rooms = start(Rooms())
    monkeypatch.setattr(Database, "commit", fail)
    headers = {"Content-Type": "application/json", "Accept": "text/event-stream"}
    request = Request(f"http://{rooms.server.address}/Rooms/stay", b'{"room": "a"}', headers)
    with urlopen(request, timeout=WAIT_S) as events:
        assert events.readline() == b"event: status\n"
        assert b"UNAVAILABLE" in events.readline()


# -- streams --------------------------------------------------------------------------------


@pytest.mark.parametrize("kind", ["memory", "stored"])
@pytest.mark.parametrize("method", ["stay", "stay_plain", "visit"])
def test_an_ended_stream_waits_for_the_value_to_clean_up(start, kind, method):
    rooms = start(Rooms(kind))
    stream = getattr(rooms.proxy, method)("a")
    next(stream)
    blocked = rooms.client.future("Rooms.block", "a", timeout_s=WAIT_S)
    wait_until(lambda: ("leaves" if method == "visit" else "blocks") in rooms.seen)
    stream.close()
    wait_until(lambda: "leaves" in rooms.seen and rooms.server.statistics().cancelled)
    rooms.go.set()
    blocked.result()
    wait_until(lambda: not rooms.server.statistics().unfinished)
    assert rooms.proxy.read("a") == ["came", "left"]


def test_the_first_wait_of_a_stream_ends_with_its_call(start):
    rooms = start(Rooms())
    rooms.client.future("Rooms.block", "a", timeout_s=WAIT_S)
    wait_until(lambda: "blocks" in rooms.seen)
    with fails("DEADLINE_EXCEEDED"):
        next(rooms.client.proxy(Rooms, timeout_s=0.2).stay("a"))
    wait_until(lambda: rooms.server.statistics().unfinished == 1)


@pytest.fixture
def pair(fleet, database):
    """Give a function that serves two `Rooms`; it returns them, a proxy, and a key of the first."""
    with contextlib.ExitStack() as stack:

        def pair(kind, wire="prpc", **settings):
            saved = {}
            both = [fleet.serve(Rooms(kind, saved), database=database, **settings) for _ in "12"]
            stack.callback(both[0].go.set)
            both[0].client = fleet.client(wire=wire)
            proxy = both[0].client.proxy(Rooms)
            return *both, proxy, keys_of(both[0], owners_among(proxy.where, *both))[0]

        yield pair


@slow
@pytest.mark.parametrize(
    ("kind", "method", "wire", "change"),
    [
        ("stored", "stay", "prpc", "drain"),
        ("stored", "stay_plain", "grpc", "stop"),
        ("closed", "stay", "grpc", "stop"),
        ("saved later", "stay_plain", "prpc", "drain"),
    ],
)
def test_a_move_ends_streams_and_waiters_and_saves_what_they_leave(
    pair, kind, method, wire, change
):
    first, second, proxy, key = pair(kind, wire, drain_s=9 * WAIT_S)
    stream = getattr(proxy, method)(key)
    next(stream)
    poll = waiting(first, "poll", key, 9, key=key)
    getattr(first.server, change)()
    for read in (lambda: next(stream)), poll.result:
        with fails("UNAVAILABLE", "gives up the key"):
            read()
    assert next(proxy.follow(key, 1)) == "left"
    assert (proxy.where(key), proxy.read(key)) == (second.address, ["came", "left"])


@slow
def test_no_call_waits_for_a_stream_that_is_slow_to_end(pair):
    first, second, proxy, key = pair("stored", drain_s=9 * WAIT_S)
    stream = proxy.linger(key, holds=False)
    next(stream)
    first.server.drain()
    with fails("UNAVAILABLE"):
        next(stream)
    assert (proxy.post(key), proxy.where(key)) == (1, first.address)
    first.go.set()
    assert next(proxy.follow(key, 1)) == "left"
    assert proxy.where(key) == second.address


@slow
@pytest.mark.parametrize("holds", [False, True])
def test_a_stream_that_never_ends_loses_its_key_after_drain_s(pair, holds):
    first, second, proxy, key = pair("stored", drain_s=0.3)
    proxy.post(key)
    stream = proxy.linger(key, holds=holds)
    next(stream)
    first.server.drain()
    wait_until(lambda: proxy.where(key) == second.address)
    first.go.set()
    wait_until(lambda: not first.server.statistics().unfinished)
    assert proxy.read(key) == ["hi"]


# -- the end of a key -----------------------------------------------------------------------


@any_kind
def test_a_deleted_value_is_gone_and_its_waiters_see_that(start, kind, database):
    rooms = start(Rooms(kind))
    rooms.proxy.post("a")
    emptied = waiting(rooms, "until_empty", "a")
    rooms.proxy.end("a")
    emptied.result()
    assert (rooms.proxy.read("a"), rooms.proxy.post("a", "new")) == ([], 1)
    rooms.proxy.end("a")
    wait_until(lambda: not in_memory(rooms))
    rooms.server.stop()
    assert not rooms.saved
    assert "stored" not in kind or not run_sql(database, "SELECT 1 FROM libevrpc_values")


def test_an_exception_undoes_a_delete(start):
    rooms = start(Rooms())
    rooms.proxy.post("a")
    with fails("UNKNOWN"):
        rooms.proxy.end("a", fail=True)
    assert (rooms.proxy.post("a"), rooms.proxy.read("a")) == (2, ["hi", "hi"])


def test_a_delete_voids_the_save_that_waits_behind_it(start):
    class Slow(Rooms):
        def end(self, room: str, *, fail: bool = False) -> None:
            with self.texts.hold(room) as texts:
                texts.append("unsaved")
            with self.texts.hold(room):
                wait_until(lambda: entries_of(self)[room].waiters)
                self.texts.delete(room)

    rooms = start(libevrpc.service(name="Rooms", key="room")(Slow)("saved later"))
    rooms.proxy.end("a")
    assert rooms.proxy.post("a") == 1
    wait_until(lambda: rooms.saved == {"a": ["hi"]})


@any_kind
def test_an_idle_value_is_saved_and_leaves_unless_it_has_a_stream(start, kind):
    rooms = start(Rooms(kind, idle_s=0.05))
    with contextlib.closing(rooms.proxy.stay("followed")) as stream:
        next(stream)
        for _ in range(2):
            rooms.proxy.post("idle")
            wait_until(lambda: in_memory(rooms) == {"followed"})
    wait_until(lambda: not in_memory(rooms))
    assert rooms.proxy.read("idle") == ([] if kind == "memory" else ["hi", "hi"])


def test_a_value_that_was_only_read_is_saved_when_it_leaves_and_not_before(start):
    rooms = start(Rooms("saved later", {"read": ["old"]}))
    rooms.proxy.scribble("read")
    rooms.proxy.post("written")
    wait_until(lambda: "written" in rooms.saved)
    assert rooms.saved["read"] == ["old"]
    rooms.server.stop()
    assert rooms.saved["read"] == ["old", "scribble"]


def test_a_value_in_use_is_not_idle(start):
    rooms = start(Rooms("memory", idle_s=0.5))
    rooms.proxy.post("idle")
    counts = queue.SimpleQueue()
    wait_until(lambda: counts.put(rooms.proxy.post("busy")) or "idle" not in in_memory(rooms))
    assert rooms.proxy.post("busy") == counts.qsize() + 1


def test_values_with_streams_are_not_evicted_and_take_no_room(start):
    rooms = start(Rooms("memory", size_max=2))
    followed = {f"followed {number}" for number in range(6)}
    with contextlib.ExitStack() as stack:
        for room in followed:
            next(stack.enter_context(contextlib.closing(rooms.proxy.stay(room))))
        for room in "abcdef":
            rooms.proxy.post(room)
        wait_until(lambda: in_memory(rooms) == followed | {"e", "f"})
    wait_until(lambda: len(in_memory(rooms)) == 2)


@pytest.mark.parametrize("idle_s", [0, -1, math.nan, "1", None])
def test_a_wrong_idle_time_is_refused(idle_s):
    with pytest.raises(UsageError, match="idle_s"):
        PerKey.stored(list[str], idle_s=idle_s)
