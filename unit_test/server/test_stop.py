"""How a server ends: drained, hurried, by signals, by its own handlers, one after the other."""

import http.client
import signal
import subprocess
import sys
import threading
from collections.abc import Callable
from contextlib import closing
from typing import Any

import pytest

from libevrpc import RpcClient, RpcError, RpcServer, UsageError
from libevrpc.net.eventloop import EventLoop
from libevrpc.protocols.mprpc.codec import encode_request as encode_mprpc
from libevrpc.protocols.prpc.extensions import HELLO_FIELD, ONEWAY_FIELD, hello_field
from libevrpc.server.calls.call import ServerCall
from libevrpc.server.connection.lifetime import Lifetime
from libevrpc.server.connection.session import Session
from libevrpc.server.thread_pool import PoolThread
from unit_test.support.net import free_ports
from unit_test.support.rpc import ECHO, WAIT_S, Serving, body, pool_of, request, wait_until

pytestmark = pytest.mark.virtual
NAME = "echo.EchoService.Echo"


def test_stop_lets_calls_finish_and_refuses_new_ones(world, serve: Callable[..., Serving]) -> None:
    serving = serve()
    raw = serving.raw()
    raw.call(NAME, body("hold"), 1)
    assert serving.handler.entered.wait(WAIT_S)
    stopper = threading.Thread(target=serving.server.stop)
    stopper.start()
    world.advance(1)
    raw.call(NAME, body("new"), 2)
    assert raw.reply().error_code == 2003
    serving.handler.release.set()
    assert raw.reply().correlation_id == 1
    assert serving.server.wait(WAIT_S)
    stopper.join(WAIT_S)
    assert raw.closed()


def test_one_way_calls_that_still_come_are_executed(serve: Callable[..., Serving]) -> None:
    """Their client cannot call elsewhere: it gets no answer, and may not have read our notice."""
    serving = serve()
    raw = serving.raw()
    raw.call(NAME, body("hold"), 1)
    assert serving.handler.entered.wait(WAIT_S)
    stopper = threading.Thread(target=serving.server.stop)
    stopper.start()
    wait_until(lambda: any(thread.calls.stopping for thread in serving.pool))
    raw.call(NAME, body("one way"), 2, user_fields={ONEWAY_FIELD: "1"})
    wait_until(lambda: "one way" in serving.handler.calls)
    serving.handler.release.set()
    stopper.join(WAIT_S)


def test_two_threads_may_stop_a_server_and_both_wait(serve: Callable[..., Serving]) -> None:
    serving = serve()
    future = serving.echo().future(request("hold"))
    assert serving.handler.entered.wait(WAIT_S)
    stoppers = [threading.Thread(target=serving.server.stop) for _ in range(2)]
    for stopper in stoppers:
        stopper.start()
    wait_until(lambda: any(thread.calls.stopping for thread in serving.pool))
    assert not serving.server.wait(0.05)
    assert all(stopper.is_alive() for stopper in stoppers)
    serving.handler.release.set()
    assert future.result(WAIT_S).response == "hold"
    for stopper in stoppers:
        stopper.join(WAIT_S)
        assert not stopper.is_alive()
    assert serving.server.wait(0.0)


def test_a_reply_on_its_way_to_the_loop_is_waited_for(
    serve: Callable[..., Serving], monkeypatch: pytest.MonkeyPatch
) -> None:
    """In another protocol than PRPC: its call has ended, its bytes are not written yet."""
    answered, goes_on = threading.Event(), threading.Event()

    real_post = EventLoop.post

    def post(self: EventLoop, job: Callable[[], object]) -> bool:
        if threading.current_thread().name.startswith("libevrpc-work"):
            answered.set()
            goes_on.wait(WAIT_S)
        return real_post(self, job)

    monkeypatch.setattr(EventLoop, "post", post)
    serving = serve()
    future = serving.echo(wire="mprpc").future(request("x"))
    assert answered.wait(WAIT_S)
    stopper = threading.Thread(target=serving.server.stop)
    stopper.start()
    wait_until(lambda: any(thread.calls.stopping for thread in serving.pool))
    assert not serving.server.wait(0.3)
    goes_on.set()
    assert future.result(WAIT_S).response == "x"
    stopper.join(WAIT_S)
    assert serving.server.wait(0.0)


def test_a_stop_waits_for_the_first_request_of_a_new_connection(
    serve: Callable[..., Serving],
) -> None:
    """mprpc's clients open a connection for each call."""
    serving = serve()
    raw = serving.raw()
    wait_until(lambda: serving.server.statistics().connections == 1)
    stopper = threading.Thread(target=serving.server.stop)
    stopper.start()
    wait_until(lambda: any(thread.calls.stopping for thread in serving.pool))
    raw.send(encode_mprpc("EchoService", "Echo", body("x")))
    assert raw.sock.recv(100) == body("x")
    stopper.join(WAIT_S)
    assert serving.server.wait(0.0)


def test_a_call_that_begins_after_the_last_one_ended_is_waited_for(serve, monkeypatch):
    serving = serve(threads=1, drain_s=WAIT_S)
    close_connections = PoolThread.close_connections

    def after_a_request(thread):
        headers = {"Content-Type": "application/proto"}
        caller.request("POST", "/echo.EchoService/Echo", body("hold"), headers)
        serving.handler.entered.wait(WAIT_S)
        return close_connections(thread)

    monkeypatch.setattr(PoolThread, "close_connections", after_a_request)
    with closing(http.client.HTTPConnection(serving.server.address, timeout=WAIT_S)) as caller:
        caller.connect()
        wait_until(lambda: serving.server.statistics().connections)
        stopper = threading.Thread(target=serving.server.stop)
        stopper.start()
        assert serving.handler.entered.wait(WAIT_S)
        stopped_early = serving.server.wait(3)
        serving.handler.release.set()
        stopper.join(WAIT_S)
        with caller.getresponse() as answer:
            assert (answer.status, stopped_early) == (200, False)


@pytest.mark.parametrize(("first", "second"), [(0, 1), (1, 0)])
def test_a_stop_waits_until_all_threads_are_idle_at_once(serve, monkeypatch, first, second):
    entered, released = ([threading.Event(), threading.Event()] for _ in range(2))

    class Jobs:
        def run(self, number):
            entered[number].set()
            released[number].wait(WAIT_S)

    serving = serve(threads=2, drain_s=WAIT_S)
    serving.server.add_object(Jobs())
    peers = [serving.raw(), serving.raw()]
    for peer in peers:  # after a hello, the server leaves it to the peer to close
        peer.call(NAME, body("x"), user_fields={HELLO_FIELD: hello_field()})
        peer.reply()
    assert serving.server.statistics().connections_per_loop == (1, 1)

    def begin(number):
        fields = {ONEWAY_FIELD: "1"}
        peers[number].call("Jobs.run", b"[%d]" % number, content_type=1, user_fields=fields)
        assert entered[number].wait(WAIT_S)

    def after_a_call(thread):
        if not entered[first].is_set():
            begin(first)
        return close_connections(thread)

    close_connections = PoolThread.close_connections
    monkeypatch.setattr(PoolThread, "close_connections", after_a_call)
    stopper = threading.Thread(target=serving.server.stop)
    stopper.start()
    assert entered[first].wait(WAIT_S)
    assert not serving.server.wait(2)
    begin(second)
    assert not serving.server.wait(0.2)
    released[first].set()
    assert not serving.server.wait(0.2)
    released[second].set()
    stopper.join(WAIT_S)
    assert serving.server.statistics().cancelled == 0


@pytest.mark.parametrize(
    ("method", "said", "errno"),
    [("Foo.add", b"[1, 2]", 0), (NAME, body("x"), 0), (NAME, body("raise"), 2001)],
    ids=["result", "result with a controller", "error"],
)
def test_a_reply_is_waited_for_until_it_is_written(
    serve: Callable[..., Serving],
    monkeypatch: pytest.MonkeyPatch,
    method: str,
    said: bytes,
    errno: int,
) -> None:
    """Its call is answered, so nothing else can be; the connection must not close before it."""
    answered, goes_on = threading.Event(), threading.Event()
    looks: list[bool] = []
    write, idle = Session.respond, Lifetime.is_idle

    def write_later(self: Session, *given: Any) -> bool:
        answered.set()
        goes_on.wait(WAIT_S)
        return write(self, *given)

    def idle_seen(self: Lifetime, except_call: ServerCall | None = None) -> bool:
        looks.append(idle(self, except_call))
        return looks[-1]

    monkeypatch.setattr(Session, "respond", write_later)
    monkeypatch.setattr(Lifetime, "is_idle", idle_seen)
    serving = serve()
    raw = serving.raw()
    raw.call(method, said, 1, content_type=0 if method == NAME else 1)
    assert answered.wait(WAIT_S)
    stopper = threading.Thread(target=serving.server.stop)
    stopper.start()
    wait_until(lambda: len(looks) >= 3)
    goes_on.set()
    reply = raw.reply()
    assert (reply.correlation_id, reply.error_code) == (1, errno)
    stopper.join(WAIT_S)
    assert serving.server.wait(0.0)
    assert not any(looks[:3])


def test_handlers_may_stop_their_server_but_no_loop_can() -> None:
    server = RpcServer("127.0.0.1:0", threads=1)
    outcomes: list[str] = []

    class Ender:
        """Stops the server it is served by."""

        def end(self) -> None:
            server.stop(0.0)

        def end_inline(self) -> None:
            try:
                server.stop(0.0)
            except UsageError as exc:
                outcomes.append(str(exc))

    server.add_object(Ender(), inline=["end_inline"])
    server.start()
    with RpcClient(server.address, retries_max=0) as client:
        client.call("Ender.end_inline")
        assert outcomes == ["stop() waits for the loops: call it on another thread"]
        client.oneway("Ender.end")
        assert server.wait(WAIT_S)
    server.stop()


def test_handler_that_stops_its_server_waits_for_all_calls_but_its_own() -> None:
    entered, release = threading.Event(), threading.Event()
    outcomes: list[object] = []
    server = RpcServer("127.0.0.1:0", drain_s=60.0)

    class Ender:
        """Stops the server it is served by."""

        def end(self) -> None:
            server.stop()

        def hold(self) -> str:
            entered.set()
            release.wait(WAIT_S)
            outcomes.append(server.wait(0.0))
            return "held"

    server.add_object(Ender())
    server.start()
    with RpcClient(server.address, retries_max=0, timeout_s=60.0) as client:
        future = client.future("Ender.hold")
        assert entered.wait(WAIT_S)
        ending = client.future("Ender.end")
        wait_until(lambda: any(thread.calls.stopping for thread in pool_of(server)))
        release.set()
        assert future.result(WAIT_S) == "held"
        assert server.wait(WAIT_S)
        assert isinstance(ending.exception(WAIT_S), RpcError)
    assert outcomes == [False]
    server.stop()


def test_stuck_handlers_hold_up_a_stop_once_not_each(
    world,
) -> None:
    serving = Serving(workers=8)
    echo = serving.echo(retries_max=0)
    futures = [echo.future(request("hold")) for _ in range(8)]
    wait_until(lambda: len(serving.handler.calls) == 8)
    with world.takes(5):
        serving.server.stop(0.0)
    assert all(isinstance(future.exception(WAIT_S), RpcError) for future in futures)
    serving.close()


def test_worker_that_cannot_be_started_is_tried_again(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, serving: Serving
) -> None:
    start = threading.Thread.start
    faults = [1, 2]

    def scarce(thread: threading.Thread) -> None:
        if faults and thread.name.startswith("libevrpc-work"):
            faults.pop()
            raise RuntimeError("can't start new thread")
        start(thread)

    monkeypatch.setattr(threading.Thread, "start", scarce)
    assert serving.client().call("Foo.Sum", 1, 2) == 3
    assert "worker 0 cannot be started" in caplog.text
    assert serving.server.statistics().worker_threads >= 1  # it counts what was started


def test_stop_cancels_what_outlasts_the_drain(world, serve: Callable[..., Serving]) -> None:
    serving = serve()
    raw = serving.raw()
    raw.call(NAME, body("until cancelled"), 1)
    assert serving.handler.entered.wait(WAIT_S)
    with world.takes(3):
        serving.server.stop(3)
        assert serving.handler.cancelled.wait(WAIT_S)
    assert raw.reply().error_code == 4014  # a broken connection would have brpc call again


def test_stop_refuses_what_no_worker_has_begun(serve: Callable[..., Serving]) -> None:
    serving = serve(workers=1)
    raw = serving.raw()
    raw.call(NAME, body("until cancelled"), 1)
    assert serving.handler.entered.wait(WAIT_S)
    raw.call(NAME, body("waits"), 2)
    wait_until(lambda: serving.server.statistics().waiting == 1)
    serving.server.stop(0.05)
    replies = [raw.reply() for _ in range(2)]
    assert {each.correlation_id: each.error_code for each in replies} == {1: 4014, 2: 2003}
    assert serving.handler.calls == ["until cancelled"]


@pytest.mark.slow
@pytest.mark.live
@pytest.mark.parametrize("kind", ["waiting", "futures"])
def test_rolling_restart_loses_no_call(serve: Callable[..., Serving], kind: str) -> None:
    one, two, three = (f"127.0.0.1:{port}" for port in free_ports(3))  # no other test gets them
    servings = [serve(listen=one), serve(listen=two), serve(inline=True, listen=three)]
    client = servings[0].client("list://" + ",".join(each.address for each in servings))
    echo = client.stub(ECHO).Echo
    ended = threading.Event()
    counts = [0] * 4
    failures: list[BaseException] = []

    def load(worker: int) -> None:
        text = str(worker)
        while not ended.is_set():
            try:
                if kind == "waiting":
                    assert echo(request(text), idempotent=False).response == text
                    counts[worker] += 1
                    continue
                futures = [echo.future(request(text), idempotent=False) for _ in range(8)]
                for future in futures:
                    assert future.result(WAIT_S).response == text
                    counts[worker] += 1
            except RpcError as exc:
                failures.append(exc)

    def more_calls() -> None:
        before = sum(counts)
        wait_until(lambda: sum(counts) > before + 200)

    threads = [threading.Thread(target=load, args=(number,)) for number in range(4)]
    for thread in threads:
        thread.start()
    again: list[RpcServer] = []
    for serving in servings:
        more_calls()
        serving.server.stop()
        again.append(RpcServer(serving.address))
        again[-1].add_service(serving.handler, ECHO)
        again[-1].start()
        wait_until(lambda: again[-1].statistics().calls)
    ended.set()
    for thread in threads:
        thread.join(WAIT_S)
    for server in again:
        server.stop()
    assert failures == []


PROGRAM = """
import os
from libevrpc import RpcServer
class Slow:
    def work(self, input_bytes):
        os.read(0, input_bytes)
        return "done"
server = RpcServer("127.0.0.1:0", drain_s=30)
server.add_object(Slow())
server.run(started=lambda: print("listening on", server.address, flush=True))
print("stopped", flush=True)
"""


@pytest.mark.slow
@pytest.mark.live
@pytest.mark.parametrize("signals", [1, 2])
def test_sigterm_drains_and_a_second_one_hurries(signals: int) -> None:
    with subprocess.Popen(
        [sys.executable, "-c", PROGRAM], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as process:
        assert process.stdout is not None
        address = process.stdout.readline().split()[-1]
        with RpcClient(address, retries_max=0) as client:
            assert client.call("Slow.work", 0) == "done"
            future = client.future("Slow.work", 1, timeout_s=30)
            client.call("Slow.work", 0)
            process.send_signal(signal.SIGTERM)

            def refused() -> bool:
                try:
                    client.call("Slow.work", 0, timeout_s=WAIT_S)
                except RpcError:
                    return True
                return False

            wait_until(refused)
            if signals == 2:
                process.send_signal(signal.SIGTERM)
                assert isinstance(future.exception(WAIT_S), RpcError)
            else:
                print(file=process.stdin, flush=True)
                assert future.result(WAIT_S) == "done"
        assert process.stdout.readline() == "stopped\n"
        assert process.wait(WAIT_S) == 0
