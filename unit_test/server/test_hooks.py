"""Start and stop hooks in one process, and handlers that learn of a stop."""

import asyncio
import contextlib
import re
import signal
import socket
import threading
import weakref
from collections.abc import AsyncIterator, Iterator

import pytest
from launch.process import HOST, free_ports

import libevrpc
import libevrpc.grpc.aio
from libevrpc import ConfigError, RpcClient, RpcServer, UsageError, on_start, on_stop, testing
from libevrpc.server import threads
from libevrpc.server.server import parts_of
from unit_test.support.rpc import WAIT_S, wait_until

pytestmark = pytest.mark.live


class Plain:
    def __init__(self, events, name="plain"):
        self.events, self.name = events, name

    @on_start
    def open(self):
        self.events.append(f"{self.name} opens")

    @on_stop
    def close(self):
        self.events.append(f"{self.name} closes")

    def slow(self, controller):
        self.events.append("call begins")
        controller.wait_stopping()
        self.events.append("call ends")


class Awaited(Plain):
    async def open(self):  # an override is a hook too
        self.loop = asyncio.get_running_loop()
        super().open()

    async def close(self):
        assert self.loop is asyncio.get_running_loop()
        super().close()

    async def same_loop(self):
        return self.loop is asyncio.get_running_loop()


class Failing(Plain):
    def open(self):
        raise OSError("no database")


class FailingLater(Plain):
    async def open(self):
        raise SystemExit("no database")


def server_with(events, *objects, listen="127.0.0.1:0"):
    hooks = {name: lambda name=name: events.append(name) for name in ("on_start", "on_stop")}
    server = RpcServer(listen, **hooks)
    for each in objects:
        server.add_object(each)
    return server


def test_hooks_surround_all_calls_and_are_not_served():
    events = []
    server = server_with(events, plain := Plain(events), Awaited(events, "awaited"))
    server.add_object(plain, "Again")
    with server, RpcClient(server.address) as client:
        assert events == ["on_start", "plain opens", "awaited opens"]
        assert client.call("Awaited.same_loop")
        for name in ("Plain.open", "Awaited.open", "Awaited.close"):
            assert client.future(name).exception().code is libevrpc.StatusCode.UNIMPLEMENTED
        running = client.future("Plain.slow")
        wait_until(lambda: "call begins" in events)
        server.stop()
        running.result()
    assert events[4:] == ["call ends", "awaited closes", "plain closes", "on_stop"]


def test_hooks_run_on_the_programs_loop():
    async def main():
        async with testing.serve(awaited := Awaited(events)) as served:
            assert awaited.loop is asyncio.get_running_loop()
            with pytest.raises(UsageError, match="on another thread"):
                served.server.add_object(Awaited(events), "Late")

    events = []
    asyncio.run(main())
    assert events == ["plain opens", "plain closes"]


def test_the_port_opens_only_after_the_start_hooks():
    def look():
        with socket.socket() as sock:
            refused.append(sock.connect_ex((host, int(port))) != 0)

    refused, host, [port] = [], HOST, free_ports(1, HOST)
    with RpcServer(f"{host}:{port}", on_start=look, on_stop=look):
        look()
    assert refused == [True, False, True]


@pytest.mark.parametrize("in_loop", [False, True])
@pytest.mark.parametrize(("kind", "error"), [(Failing, OSError), (FailingLater, SystemExit)])
def test_a_failed_start_stops_what_has_started(kind, error, in_loop):
    async def enter():
        with pytest.raises(error, match="no database"):
            await server.__aenter__()

    events = []
    server = server_with(events, Awaited(events), kind(events, "failing"), Plain(events, "last"))
    if in_loop:
        asyncio.run(enter())
    else:
        with pytest.raises(error, match="no database"):
            server.start()
    assert events == ["on_start", "plain opens", "plain closes", "on_stop"]
    assert server.wait(0)


def test_a_port_in_use_runs_the_stop_hooks():
    events = []
    with RpcServer("127.0.0.1:0") as other, pytest.raises(ConfigError):
        server_with(events, listen=other.address).start()
    assert events == ["on_start", "on_stop"]


def test_an_object_that_is_added_later_starts_first():
    events = []
    with testing.serve(Plain(events)) as served:
        served.server.add_object(Awaited(events, "late"))
        assert served.client.call("Awaited.same_loop")
        with pytest.raises(OSError, match="no database"):
            served.server.add_object(Failing(events, "failing"))
        with pytest.raises(UsageError, match="served already"):
            served.server.add_object(Plain(events, "twice"))
        assert served.client.future("Failing.slow").exception().errno == 1001
    assert events == ["plain opens", "late opens", "late closes", "plain closes"]


def test_a_failed_stop_hook_is_logged_and_the_others_run(caplog):
    events = []
    (broken := Plain(events)).close = lambda: 1 / 0
    with server_with(events, broken):
        pass
    assert (events[-1], "ZeroDivisionError" in caplog.text) == ("on_stop", True)


@pytest.mark.parametrize("hook", [5, lambda server: None, lambda: (yield)])
def test_a_wrong_hook_is_refused_at_once(hook):
    with pytest.raises(UsageError, match="must be a function without parameters"):
        RpcServer(on_stop=hook)


def test_a_method_is_only_one_hook():
    with pytest.raises(UsageError, match="cannot be both hooks"):
        on_start(on_stop(lambda self: None))


def test_the_search_for_hooks_touches_no_proxy():
    (plain := Plain([]))._gone = weakref.proxy(Plain([]))  # noqa: SLF001
    RpcServer().add_object(plain)


def test_a_stop_during_the_start_closes_what_has_opened():
    class Stopping(Plain):
        def open(self):
            stop.start()
            wait_until(lambda: parts_of(server).hooks._stopped)  # noqa: SLF001
            super().open()

        def close(self):
            server.stop()  # it must not wait for itself
            super().close()

    events = []
    server = server_with(events, Stopping(events), Plain(events, "last"))
    stop = threading.Thread(target=server.stop)
    with pytest.raises(UsageError, match="stopped while"):
        server.start()
    stop.join(WAIT_S)
    assert events == ["on_start", "plain opens", "plain closes", "on_stop"]


@pytest.mark.slow
def test_handlers_that_are_cancelled_clean_up_before_the_stop_hooks(monkeypatch):
    class Endless(Plain):
        async def job(self):
            try:
                events.append("begins")
                await asyncio.Event().wait()
            finally:
                events.append("cleans up")

    events = []
    monkeypatch.setattr(threads, "_JOIN_S", 0.5)
    with testing.serve(Endless(events)) as served:
        served.client.timeout_s = 0.05
        served.client.oneway("Endless.job")
        wait_until(lambda: "begins" in events)
    assert events[2:] == ["cleans up", "plain closes"]


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
@pytest.mark.parametrize("when", ["plain hook", "async hook", "serving"])
@pytest.mark.parametrize("how", ["run", "run_async"])
def test_a_signal_stops_what_has_started(how, when, number):
    class Signalled(Plain):
        def open(self):
            if when == "plain hook":
                signal.raise_signal(number)
                raise AssertionError("the hook was not interrupted")
            return self._wait()

        async def _wait(self):
            if when == "serving":
                threading.Thread(target=send_when_serving).start()
                return
            if when == "async hook":
                signal.pthread_kill(threading.main_thread().ident, number)
            await asyncio.Event().wait()

    def send_when_serving():
        wait_until(lambda: server.addresses)
        signal.pthread_kill(threading.main_thread().ident, number)

    events, before = [], signal.getsignal(number)
    server = server_with(events, Awaited(events), Signalled(events, "last"))
    server.run() if how == "run" else asyncio.run(server.run_async())
    last = ["last closes"] * (when == "serving")
    assert events == ["on_start", "plain opens", *last, "plain closes", "on_stop"]
    assert (server.wait(0), signal.getsignal(number)) == (True, before)


def test_a_second_signal_leaves_the_stop_hooks_and_names_them(caplog):
    def hang():
        signal.pthread_kill(threading.main_thread().ident, signal.SIGTERM)
        release.wait(WAIT_S)

    release = threading.Event()
    RpcServer("127.0.0.1:0", on_stop=hang).run(started=lambda: signal.raise_signal(signal.SIGINT))
    release.set()
    assert re.search("stop hooks are not finished: .*hang", caplog.text)


def test_a_hook_that_catches_the_first_signal_ends_by_the_second():
    def stubborn():
        with contextlib.suppress(KeyboardInterrupt):
            signal.raise_signal(signal.SIGTERM)
        assert server.stopping
        signal.raise_signal(signal.SIGTERM)
        raise AssertionError("the hook was not interrupted")

    (server := RpcServer("127.0.0.1:0", on_start=stubborn)).run()
    assert not server.addresses


def test_a_cancelled_run_async_stops_the_server():
    async def main():
        running = asyncio.create_task(server.run_async())
        while not server.addresses:
            await asyncio.sleep(0)
        running.cancel()
        await asyncio.wait([running])
        return running.cancelled()

    server = server_with(events := [])
    assert (asyncio.run(main()), events) == (True, ["on_start", "on_stop"])


def test_the_server_in_place_of_grpc_aio_runs_async_hooks():
    async def main():
        server = libevrpc.grpc.aio.server()
        server.add_insecure_port("127.0.0.1:0")
        server.rpc_server.add_object(Awaited(events))
        await server.start()
        await server.stop(0)

    events = []
    asyncio.run(main())
    assert events == ["plain opens", "plain closes"]


@libevrpc.service
class Ticks:
    def plain(self) -> Iterator[bool]:
        controller = libevrpc.current_controller()
        yield controller.wait_stopping(0.001)
        yield controller.wait_stopping() and controller.stopping

    async def awaited(self) -> AsyncIterator[bool]:
        controller = libevrpc.current_controller()
        yield await controller.wait_stopping_async(0.001)
        yield await controller.wait_stopping_async()


@pytest.mark.parametrize("wire", ["prpc", "grpc"])
@pytest.mark.parametrize("method", ["plain", "awaited"])
def test_a_stream_learns_of_the_stop_and_ends_well(method, wire):
    with (
        testing.serve(Ticks(), drain_s=600) as served,
        RpcClient(served.address, wire=wire) as client,
    ):
        left, responses = (getattr(client.proxy(Ticks), method)() for _ in range(2))
        assert [next(left), next(responses)] == [False, False]
        left.cancel()  # its handler must not wait on
        wait_until(lambda: served.server.statistics().in_flight == 1)
        (stop := threading.Thread(target=served.server.stop)).start()
        assert list(responses) == [True]
        stop.join(WAIT_S)


def test_a_test_can_stop_or_cancel_a_waiting_handler():
    stopped, cancelled = testing.Controller(), testing.Controller()
    assert not stopped.wait_stopping(0)
    stopped.stop_server()
    cancelled.cancel()
    assert [(each.wait_stopping(), each.stopping) for each in (stopped, cancelled)] == [
        (True, True),
        (True, False),
    ]
