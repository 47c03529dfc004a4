"""Whole calls between a client and a server: each ends once, and frees what it holds."""

import asyncio
from contextlib import ExitStack
from functools import partial
from tempfile import TemporaryDirectory

import pytest

from libevrpc import RpcClient, RpcError, RpcServer, StatusCode, service
from libevrpc.server.calls.call import call_of
from libevrpc.server.executors.workers import WorkerPool
from libevrpc.server.server import parts_of

pytestmark = pytest.mark.untraced

CALL = "server/calls/call"
TABLE = "server/calls/table"


class Service:
    """Serves calls that end when the test wants them to."""

    def __init__(self, race):
        self._race = race
        self.controllers = []
        self.held = False
        self.stream = None

    def echo(self, value):
        return value

    def hold(self, deferred, controller):
        self.controllers.append(controller)
        if deferred:
            controller.defer()
        self._race.wait(lambda: not self.held)
        return "returned"

    def talk(self, controller):
        self.stream = controller.accept_stream()


class Pair:
    """A server with a `Service`, and a connected client."""

    def __init__(self, race, stack, **settings):
        self._race = race
        self.service = Service(race)
        folder = stack.enter_context(TemporaryDirectory())
        self.server = RpcServer(f"unix://{folder}/s", threads=1, workers=2, **settings)
        self.server.add_object(self.service)
        self.server.start()
        stack.callback(self._close, partial(self.server.stop, 0.0))
        self.client = RpcClient(self.server.address, retries_max=0)
        stack.callback(self._close, self.client.close)
        assert self.client.call("Service.echo", 1) == 1

    def begin(self, deferred=False):
        """Return the future and the server's controller of a call whose handler waits."""
        self.service.held = True
        future = self.client.future("Service.hold", deferred)
        self._race.settle()
        assert not future.done()
        return future, self.service.controllers.pop()

    def release(self):
        self.service.held = False

    def _close(self, close):
        """Call `close` while the clock moves, since it may poll."""
        self.release()
        closed = self._race.begin(close)
        for _ in range(10):
            self._race.settle()
            self._race.advance(0.1)
        closed()


@pytest.fixture
def connect(race, monkeypatch):
    # While time stands still, a handler that waits would keep a loop that was handed over.
    monkeypatch.setattr(WorkerPool, "can_run_loop", lambda *_: False)
    with ExitStack() as stack:
        yield partial(Pair, race, stack)


def outcome_of(future):
    error = future.exception()
    return future.result() if error is None else error.code


def test_the_first_of_two_deferred_replies_is_sent(race, connect):
    pair = connect()
    for _ in race.schedules(TABLE):
        future, controller = pair.begin(deferred=True)
        pair.release()
        reply = controller.defer().reply
        sent = race.run(partial(reply, 0), partial(reply, 1))
        assert sorted(sent) == [False, True]
        assert sent[future.result()]


def test_a_call_that_is_cancelled_as_it_returns_frees_its_place(race, connect):
    pair = connect(concurrency_max="1")
    for _ in race.schedules(CALL, TABLE):
        future, controller = pair.begin()
        race.run(pair.release, controller.cancel)
        assert outcome_of(future) == (
            StatusCode.CANCELLED if call_of(controller).cancelled else "returned"
        )
    pair.begin()
    assert outcome_of(pair.client.future("Service.hold", False)) is StatusCode.RESOURCE_EXHAUSTED


def test_a_call_that_two_threads_release_gives_back_its_place_once(race, connect):
    pair = connect()
    call = call_of(pair.begin()[1])
    pair.release()
    race.settle()
    for _ in race.schedules(CALL, TABLE):
        released = []
        call.on_release = released.append
        race.run(call.release, call.release)
        assert released == [call]


def test_a_call_that_ends_before_its_start_never_runs(race, connect, monkeypatch):
    def end():
        call.owner.cancel_call(call)
        return call.started_s

    pair = connect()
    queued = []
    monkeypatch.setattr(WorkerPool, "submit", lambda _, calls: queued.extend(calls) or True)
    for _ in race.schedules(CALL):
        pair.service.controllers.clear()
        pair.client.future("Service.hold", False)
        race.settle()
        call = queued.pop()
        _, started_s = race.run(call.run, end)
        assert started_s or not pair.service.controllers


def test_a_call_counts_as_unanswered_until_its_reply_is_sent(race, connect):
    pair = connect()
    for _ in race.schedules(TABLE):
        future, controller = pair.begin()
        table = call_of(controller).owner
        assert race.run(pair.release, lambda: table.count_unanswered() or future.done())[1]


def test_an_end_hook_runs_exactly_if_it_was_accepted(race, connect):
    pair = connect()
    for _ in race.schedules(CALL, TABLE):
        ran = []
        call = call_of(pair.begin()[1])
        _, accepted = race.run(pair.release, partial(call.add_end_hook, partial(ran.append, 1)))
        assert len(ran) == accepted


def test_a_hook_that_is_added_during_the_cancellation_runs_once(race, connect):
    pair = connect()
    for _ in race.schedules(CALL, "server/calls/controller"):
        ran = []
        _, controller = pair.begin()
        controller.on_cancel(partial(ran.append, 1))
        race.run(controller.cancel, partial(controller.on_cancel, partial(ran.append, 2)))
        assert sorted(ran) == [1, 2]
        pair.release()
        race.settle()


def test_an_interceptor_sees_a_reply_that_is_sent_as_its_handler_returns(race, connect):
    seen = []

    def record(call):
        yield
        seen.append(call.response)

    pair = connect(interceptors=[record])
    for _ in race.schedules(CALL):
        seen.clear()
        future, controller = pair.begin(deferred=True)
        race.run(pair.release, partial(controller.defer().reply, "deferred"))
        assert seen == [future.result()] == ["deferred"]


def test_a_future_is_cancelled_exactly_if_cancel_says_so(race, connect):
    pair = connect()
    for _ in race.schedules("client/drivers", "client/future"):
        future, _ = pair.begin()
        _, cancelled = race.run(pair.release, future.cancel)
        assert outcome_of(future) == (StatusCode.CANCELLED if cancelled else "returned")
        assert future.cancelled() == cancelled


def test_a_cancel_reaches_a_try_that_is_just_beginning(race, connect):
    pair = connect(concurrency_max="1")
    with RpcClient(pair.server.address) as client:
        for _ in race.schedules("client/drivers"):
            pair.begin()
            future = client.future("Service.hold", True)  # It is refused, and waits for its retry.
            race.settle()
            pair.release()
            assert race.run(partial(race.advance, 0.1), future.cancel)[1]
            assert all(call_of(each).cancelled for each in pair.service.controllers)
    assert pair.service.controllers


def test_a_failed_broadcast_cancels_a_call_that_is_just_beginning(race, connect):
    def broadcast():
        with pytest.raises(RpcError) as caught:
            client.broadcast("Service.hold", True)
        return caught.value.code

    full = connect(concurrency_max="1")
    full.begin()
    silent = connect()
    with RpcClient(
        f"list://{full.server.address},{silent.server.address}", retries_max=0
    ) as client:
        client.broadcast("Service.echo", 1)
        for _ in race.schedules("client/broadcast"):
            assert race.run(broadcast) == [StatusCode.RESOURCE_EXHAUSTED]


def test_a_message_wakes_a_coroutine_that_begins_to_wait(race, connect, asyncio_loop):
    def receive():
        return asyncio.run_coroutine_threadsafe(stream.receive_async(), asyncio_loop).result()

    pair = connect()
    with pair.client.open_stream("Service.talk") as stream:
        for _ in race.schedules("call/stream"):
            assert race.run(receive, partial(pair.service.stream.send, b"news"))[0] == b"news"


@service(key="user")
class Keyed:
    """Notes for each run whether its call still counts as work."""

    def __init__(self):
        self.ran = []

    def run(self, user: str, controller) -> None:
        call = call_of(controller)
        self.ran.append(call in call.owner.host.unfinished)


def test_a_call_that_ends_as_it_is_restarted_is_released_and_runs_at_most_once(
    race, connect, monkeypatch
):
    def set_aside(_, call, slot):
        waiting.append(call)

    waiting, pair, keyed = [], connect(concurrency_max="1"), Keyed()
    monkeypatch.setattr("libevrpc.server.keys.detours.Detours.begin", set_aside)
    pair.server.add_object(keyed)
    served = parts_of(pair.server).services.keys._services()[0].slots  # noqa: SLF001
    fences = served.fences
    for _ in race.schedules(CALL, TABLE, "server/keys/gate"):
        keyed.ran.clear()
        served.fences = [0] * len(fences)
        future = pair.client.future("Keyed.run", "ada")
        race.settle()
        served.fences, call = fences, waiting.pop()
        error = RpcError(StatusCode.ABORTED, "as asked")
        race.run(partial(call.owner.host.restart, call), partial(call.owner.finish, call, error))
        assert outcome_of(future) in (None, StatusCode.ABORTED)
        assert keyed.ran == [True] or (future.exception() and not keyed.ran)
        assert (pair.server.statistics().unfinished, sum(served.visits)) == (0, 0)
    assert pair.client.call("Keyed.run", "ada") is None
