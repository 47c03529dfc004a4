"""Lifespans, the task and context of a pair of hooks, and what shows during a slow start."""

import asyncio
import contextlib
import contextvars
import socket
import threading

import anyio
import pytest
from launch.process import HOST, free_ports

from libevrpc import (
    ConfigError,
    RpcServer,
    StatusCode,
    UsageError,
    lifespan,
    on_start,
    on_stop,
    testing,
)
from libevrpc.server import probe_port, slow_start
from unit_test.support.pages import get
from unit_test.support.rpc import WAIT_S, wait_until

pytestmark = pytest.mark.live
phase = contextvars.ContextVar("phase", default="unset")


class Service:
    def __init__(self):
        self.events = []

    def phase(self):
        return phase.get()

    @contextlib.contextmanager
    def _resource(self):
        token = phase.set("open")
        self.events.append("opens")
        try:
            yield
        finally:
            phase.reset(token)  # This raises in any other context.
            self.events.append("closes")

    @contextlib.asynccontextmanager
    async def _tasks(self):
        with self._resource():
            async with anyio.create_task_group() as self._group:  # It must stay in one task.
                self._group.start_soon(anyio.sleep_forever)
                yield
                self._group.cancel_scope.cancel()


class Yields(Service):
    @lifespan
    def live(self):
        with self._resource():
            yield


class Awaits(Service):
    @lifespan
    async def live(self):
        async with self._tasks():
            yield


class Returns(Service):
    @lifespan
    def live(self):
        return self._tasks()


class Decorated(Service):
    @contextlib.contextmanager
    @lifespan
    def live(self):
        with self._resource():
            yield


class PlainPair(Service):
    @on_start
    def live(self):
        (stack := contextlib.ExitStack()).enter_context(self._resource())
        self._stack = stack

    @on_stop
    def close(self):
        self._stack.close()


class AsyncPair(Service):
    @on_start
    async def live(self):
        await (stack := contextlib.AsyncExitStack()).enter_async_context(self._tasks())
        self._stack = stack

    @on_stop
    async def close(self):
        await self._stack.aclose()


@pytest.mark.slow
@pytest.mark.parametrize("on_own_loop", [False, True])
@pytest.mark.parametrize("kind", [Yields, Awaits, Returns, Decorated, PlainPair, AsyncPair])
def test_start_and_stop_share_their_task_and_context(kind, on_own_loop, caplog):
    def use(served):
        assert (
            served.client.future(f"{kind.__name__}.live").exception().code
            is StatusCode.UNIMPLEMENTED
        )
        service.events.append(served.client.call(f"{kind.__name__}.phase"))

    def on_thread():
        with testing.serve(service) as served:
            use(served)

    async def on_loop():
        async with testing.serve(service) as served:
            use(served)
        await asyncio.sleep(0)
        assert len(asyncio.all_tasks()) == 1

    service = kind()
    contextvars.Context().run((lambda: asyncio.run(on_loop())) if on_own_loop else on_thread)
    # Handlers have never seen the variables of an async hook that runs on the server's loop.
    seen = "unset" if kind is AsyncPair and not on_own_loop else "open"
    assert (service.events, caplog.text) == (["opens", seen, "closes"], "")


@pytest.mark.parametrize("form", ["manager", "function", "async"])
def test_lifespans_surround_the_hooks_and_are_left_after_a_failed_start(form):
    class Failing(Yields):
        @on_start
        def fail(self):
            raise OSError("no model")

    outer, inner = Service(), Failing()
    inner.events = events = outer.events
    forms = {"manager": outer._resource(), "function": outer._resource, "async": outer._tasks}  # noqa: SLF001
    hooks = {name: lambda name=name: events.append(name) for name in ("on_start", "on_stop")}
    server = RpcServer("127.0.0.1:0", lifespan=forms[form], **hooks)
    server.add_object(inner)
    server.add_object(inner, "Again")
    with pytest.raises(OSError, match="no model"):
        contextvars.Context().run(server.start)
    assert events == ["opens", "on_start", "opens", "closes", "on_stop", "closes"]


def test_a_stop_hook_sees_the_variables_of_the_code_that_stops():
    def run():
        phase.set("starting")
        with RpcServer("127.0.0.1:0", on_start=look, on_stop=look):
            phase.set("stopping")

    def look():
        seen.append(phase.get())

    seen = []
    contextvars.Context().run(run)
    assert seen == ["starting", "stopping"]


def test_a_lifespan_whose_task_group_fails_is_left_and_logged(caplog):
    class Breaking(Awaits):
        async def fail(self):
            self._group.start_soon(asyncio.to_thread, lambda: 1 / 0)

    def run():
        with testing.serve(service) as served:
            served.client.call("Breaking.fail")
            wait_until(lambda: "lifespan has ended before its server" in caplog.text)

    service = Breaking()
    contextvars.Context().run(run)
    assert ("ZeroDivisionError" in caplog.text, service.events) == (True, ["opens", "closes"])
    assert "stop hook failed" not in caplog.text


def test_a_stop_hook_runs_after_the_program_has_cancelled_all_tasks():
    async def main():
        async def note():
            events.append(len(events))

        async with RpcServer("127.0.0.1:0", on_start=note, on_stop=note):
            for task in asyncio.all_tasks() - {asyncio.current_task()}:
                task.cancel()

    events = []
    asyncio.run(main())
    assert events == [0, 1]


async def never_yields(): ...


@pytest.mark.parametrize(
    ("given", "words"),
    [
        (never_yields, "must yield once"),
        (lambda app: None, "without parameters"),
        (list, "not list"),
    ],
)
def test_a_wrong_lifespan_is_named(given, words):
    with pytest.raises(UsageError, match=words):
        RpcServer("127.0.0.1:0", lifespan=given).start()


# -- a slow start -----------------------------------------------------------------------------


def probes(address):
    return [get(address, f"/health/{each}") for each in ("live", "ready")]


@pytest.mark.parametrize("on_own_loop", [False, True])
def test_a_slow_start_is_logged_and_is_alive_but_not_ready(monkeypatch, caplog, on_own_loop):
    def load_model():
        wait_until(lambda: caplog.text.count("load_model has not returned") >= 2)
        seen.append(probes(address))

    def use():
        seen.append(probes(address))
        server.set_ready(False)
        seen.append(probes(address))

    async def on_loop():
        async with server:
            use()

    monkeypatch.setattr(slow_start, "FIRST_WARNING_S", 0.01)
    seen, address = [], f"{HOST}:{free_ports(1, HOST)[0]}"
    hooks = {"on_start": load_model, "on_stop": lambda: seen.append(probes(address))}
    server = RpcServer("127.0.0.1:0", probe_listen=address, **hooks)
    if on_own_loop:
        asyncio.run(on_loop())
    else:
        with server:
            use()
    answers = [(503, "starting"), (200, "ok"), (503, "not ready"), (503, "stopping")]
    assert seen == [[(200, "ok"), each] for each in answers]
    with pytest.raises(OSError, match="refused"):
        probes(address)


def test_a_later_program_takes_over_the_port_for_probes():
    sock = socket.create_server((HOST, 0))
    address = f"{HOST}:{sock.getsockname()[1]}"
    with contextlib.closing(port := probe_port.ProbePort(address, [sock.detach()])):
        assert probes(address) == [(200, "ok"), (503, "starting")]
        port.close()
        with pytest.raises(OSError, match="refused"):
            probes(address)


def test_the_port_for_probes_serves_nothing_else_and_outlasts_bad_peers(monkeypatch):
    monkeypatch.setattr(probe_port, "_CONNECTIONS_MAX", 2)
    [port] = free_ports(1, HOST)
    with testing.serve(Service(), probe_listen=f"{HOST}:{port}"), contextlib.ExitStack() as stack:
        silent = [
            stack.enter_context(socket.create_connection((HOST, port), WAIT_S)) for _ in "abc"
        ]
        assert silent[0].recv(1) == b""
        silent[2].sendall(b"PRPC\n\n")
        assert silent[2].recv(100).startswith(b"HTTP/1.1 400")
        assert [get(f"{HOST}:{port}", path)[0] for path in ("/status", "/health")] == [404, 200]
        with pytest.raises(ConfigError, match="cannot listen"):
            RpcServer("127.0.0.1:0", probe_listen=f"{HOST}:{port}").start()


def test_one_port_for_calls_and_probes_is_not_blamed_on_another_process_alone():
    address = f"{HOST}:{free_ports(1, HOST)[0]}"
    with pytest.raises(ConfigError, match="this or another process listens there"):
        RpcServer(address, probe_listen=address).start()


def test_a_failed_start_closes_the_port_for_probes():
    before = set(threading.enumerate())
    with RpcServer("127.0.0.1:0") as other, pytest.raises(ConfigError):
        RpcServer(other.address, probe_listen=f"{HOST}:0").start()
    assert set(threading.enumerate()) <= before
