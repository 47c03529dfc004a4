"""What a connection's table of calls counts, and how much work an expiry or a cancel is."""

import pytest

from libevrpc import RpcClient, RpcServer, StatusCode
from libevrpc.call.deadlines import Deadlines
from libevrpc.server.calls.call import ServerCall
from libevrpc.server.calls.table import CallTable
from unit_test.support.rpc import WAIT_S, body, pool_of, wait_until

pytestmark = pytest.mark.live

ECHO = "echo.EchoService.Echo"


def test_a_call_that_finds_the_queue_full_is_never_counted(serve, monkeypatch):
    """Prometheus takes a counter that falls, even for a moment, for a restart."""
    serving, seen, refuse = serve(threads=1, workers=1, queue_max=1), [], CallTable.refuse
    raw, counts = serving.raw(), serving.server.statistics
    raw.call(ECHO, body("hold"), 1, timeout_ms=0)
    assert serving.handler.entered.wait(WAIT_S)
    raw.call(ECHO, body("waits"), 2, timeout_ms=0)

    def watched(*given, **named):
        seen.append((counts().calls, counts().methods[0].calls))
        refuse(*given, **named)

    monkeypatch.setattr(CallTable, "refuse", watched)
    for number in range(3, 23):
        raw.call(ECHO, body("refused"), number)
    assert {raw.reply().error_code for _ in range(20)} == {2004}
    assert (set(seen), counts().calls, counts().refused) == ({(2, 2)}, 2, 20)


def test_heartbeats_and_descriptions_are_no_calls(serving):
    raw = serving.raw()
    for number, name in enumerate(("Ping", "Cancel", "Describe"), 1):
        raw.call(f"evrpc.Internal.{name}", b"", number)
        assert raw.reply().error_code == 0
    counts = serving.server.statistics()
    assert (counts.calls, counts.refused, counts.methods) == (0, 0, ())


class Board:
    def poll(self, controller):
        controller.defer()

    def ping(self):
        return 1


@pytest.mark.slow
@pytest.mark.parametrize("end", ["expiry", "cancel"])
def test_the_end_of_one_call_does_not_look_at_the_others(monkeypatch, end):
    waiting, looks = 500, []
    server = RpcServer("127.0.0.1:0", threads=1, drain_s=0)
    server.add_object(Board(), inline=True)

    def end_one():
        before = server.statistics()
        future = client.future("Board.poll", timeout_s=0.02 if end == "expiry" else None)
        client.call("Board.ping")
        future.exception() if end == "expiry" else future.cancel()
        wait_until(lambda: server.statistics().in_flight == before.in_flight)

    def look(call, name):
        looks.append(name)
        return object.__getattribute__(call, name)

    with server, RpcClient(server.address, timeout_s=6 * WAIT_S) as client:
        polls = [client.future("Board.poll") for _ in range(waiting)]
        wait_until(lambda: server.statistics().in_flight == waiting)
        end_one()  # the first search enters all calls in the index
        with monkeypatch.context() as patch:
            patch.setattr(ServerCall, "__getattribute__", look, raising=False)
            for _ in range(10):
                end_one()
        assert not any(each.done() for each in polls)
    assert 0 < len(looks) < 4 * waiting


def test_the_index_forgets_calls_that_have_ended(monkeypatch):
    server, made, make = RpcServer("127.0.0.1:0", threads=1, drain_s=0), [], Deadlines.__init__
    server.add_object(Board(), inline=True)
    with server, RpcClient(server.address, timeout_s=6 * WAIT_S) as client:
        kept = client.future("Board.poll")
        client.call("Board.ping")
        monkeypatch.setattr(Deadlines, "__init__", lambda *given: made.append(make(*given)))
        for _ in range(200):
            future = client.future("Board.poll")
            client.call("Board.ping")
            future.cancel()
        kept.cancel()
        wait_until(lambda: server.statistics().cancelled == 201)
        [session] = pool_of(server)[0].sessions
        assert (session.calls.in_flight, len(made) > 1) == ({}, True)


def test_a_call_fails_if_the_program_has_closed_its_asyncio_loop(serve, monkeypatch):
    class Tasks:
        async def run(self):
            return 1

    monkeypatch.setattr("libevrpc.server.executors.coroutines.CoroutineRunner.submit", lambda *_: 0)
    serving = serve(concurrency_max="Tasks=1")
    serving.server.add_object(Tasks())
    client = serving.client(retries_max=0)
    for _ in range(2):  # the first has given back its place in the limiter
        error = client.future("Tasks.run").exception()
        assert (error.code, "loop is closed" in error.text) == (StatusCode.RESOURCE_EXHAUSTED, True)
