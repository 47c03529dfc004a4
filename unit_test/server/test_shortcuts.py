"""A shortcut on the server's call path changes nothing but the cost of a call."""

import logging
from unittest import mock

import pytest

from libevrpc import RpcClient, RpcServer, inline
from libevrpc.config.settings import ServerSettings
from libevrpc.net.eventloop import EventLoop
from libevrpc.net.pieces import LONG_BYTES
from libevrpc.protocols.engine import ServerEngine
from libevrpc.protocols.events import Head, Request
from libevrpc.protocols.grpc.server import GrpcServer
from libevrpc.protocols.prpc.codec import PrpcDecoder
from libevrpc.protocols.prpc.server import PrpcServer
from libevrpc.server.calls import shortcuts
from libevrpc.server.calls.authentication import PeerCredentials
from libevrpc.server.calls.history import CallHistory
from libevrpc.server.calls.policy import CallPolicy
from libevrpc.server.calls.table import CallHost, CallTable
from libevrpc.server.executors.executors import Executors
from libevrpc.server.services.methods import MethodEntry, MethodTable
from unit_test.support.rpc import ECHO, echo_pb2, pool_of, request

# -- the same outcomes ----------------------------------------------------------------------


class InlineEcho:
    def __init__(self):
        self.callbacks = []

    @inline
    def echo(self, message, controller):
        text = message.request
        if text == "defer":
            controller.defer()
        elif text == "callback":
            controller.add_callback(lambda: self.callbacks.append(text))
        elif text == "fail":
            controller.set_failed("as asked")
        elif text == "long":
            text *= 10_000
        return echo_pb2.EchoResponse(response=text)


class AsyncEcho(InlineEcho):
    async def echo(self, message, controller):
        return super().echo(message, controller)


class KeyedEcho(InlineEcho):
    key = "request"

    def echo(self, message, controller):
        return super().echo(message, controller)


def observe(world, caplog, handler, wire, settings):
    """Make calls of each kind; return all that their caller, handler and operator can see."""
    caplog.clear()
    server = RpcServer("127.0.0.1:0", threads=1, **settings)
    server.add_service(handler, ECHO, key=getattr(handler, "key", None))
    with server, RpcClient(server.address, wire=wire, retries_max=0, timeout_s=3) as client:
        futures = []
        for text in ("first", "second", "callback", "fail", "long", "defer", "last"):
            futures.append(client.stub(ECHO).Echo.future(request(text)))
            world.advance(0.1)
        world.advance(2)
        outcomes = [
            each.done() and (each.exception().errno if each.exception() else each.result())
            for each in futures
        ]
        counts = server.statistics()
        logged = [each.msg for each in caplog.records]
    return outcomes, handler.callbacks, logged, (counts.calls, counts.failed, counts.refused)


@pytest.mark.slow
@pytest.mark.virtual
@pytest.mark.parametrize(
    ("handler", "wire"), [(InlineEcho, "prpc"), (AsyncEcho, "grpc"), (KeyedEcho, "prpc")]
)
@pytest.mark.parametrize(
    "settings",
    [
        {},
        {"allow": "*=nobody"},
        {"body_bytes_max": 20_000},
        {"call_timeout_max_s": 1},
        {"calls_per_connection_max": 1},
        {"concurrency_max": "*=1"},
        {"log_calls": True},
        {"token_file": "token"},
    ],
    ids="".join,
)
def test_calls_end_alike_without_any_shortcut(
    world, caplog, monkeypatch, tmp_path, handler, wire, settings
):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "token").touch(0o600)
    (tmp_path / "token").write_text("t" * 32)
    caplog.set_level(logging.INFO, "libevrpc")
    with_shortcuts = observe(world, caplog, handler(), wire, settings)

    monkeypatch.setattr(PrpcDecoder, "cut", lambda self, data, position, events: position)
    monkeypatch.setattr(ServerEngine, "decide_shortcuts", lambda self, request: None)
    monkeypatch.setattr(shortcuts, "call_needs_recording", lambda call: True)
    assert observe(world, caplog, handler(), wire, settings) == with_shortcuts


@pytest.mark.virtual
def test_a_stop_ends_the_shortcut_of_an_open_connection(world, serve):
    serving = serve(inline=True, threads=1)
    raw = serving.raw()

    def errno_of_a_call():
        raw.call("echo.EchoService.Echo", request("text").SerializeToString())
        return raw.reply().error_code

    assert [errno_of_a_call(), errno_of_a_call()] == [0, 0]
    pool_of(serving.server)[0].drain()
    world.settle()
    assert errno_of_a_call() == 2003


# -- the same thread ------------------------------------------------------------------------


def executor_chosen_by(step, kind, runner, engine, payload_bytes):
    """Return where `step` of a table puts a call of this `kind`, while `runner` has the loop."""
    handler = mock.Mock(return_value=b"")
    entry = MethodEntry(
        "Service",
        "method",
        handler,
        takes_controller=False,
        inline=kind == "inline",
        is_async=kind == "async",
        decode=lambda payload, content_type: payload,
        encode=lambda result, content_type: result,
    )
    entry.fast = kind == "fast"
    settings = ServerSettings(inline_warn_s=60)
    policy = CallPolicy(settings, [])
    policy.update_shortcut(entry)

    loop = EventLoop("never started")
    loop.stop()
    loop.call_at = mock.Mock()
    loop.poller.at_home = runner == "pool thread"
    loop.poller.takes_jobs = runner == "worker"
    workers = mock.Mock(**{"can_run_loop.return_value": False})
    coroutines = mock.Mock()
    executors = Executors(loop, workers, lambda: coroutines, lambda: None, lambda: 0, False, False)
    if runner != "pool thread":
        executors._handover = mock.Mock()  # noqa: SLF001
    methods = MethodTable().with_entries([entry])
    host = CallHost(settings, methods, policy, loop, executors, CallHistory())
    table = CallTable(mock.Mock(), host, "peer", PeerCredentials(None, has_passed=True))
    table.update_shortcut()
    assert not entry.needs_admission_checks
    assert not table.needs_admission_checks

    head = Head("Service", "method")
    step(table, Request(engine, head, payload=bytes(payload_bytes), allows_shortcuts=True))
    executors.end_turn()
    places = {
        "at once": handler.called,
        "this worker": loop.poller.jobs,
        "any worker": workers.submit.called,
        "asyncio": coroutines.submit.called,
        "the pool thread, later": executors.count_waiting_inline(table),
    }
    [place] = [name for name, has_call in places.items() if has_call]
    return place


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["inline", "fast", "slow", "async"])
@pytest.mark.parametrize("runner", ["pool thread", "worker", "worker that takes no jobs"])
@pytest.mark.parametrize(  # gRPC allows no shortcuts for longer messages
    ("engine", "payload_bytes"), [(PrpcServer, 4 * LONG_BYTES), (GrpcServer, LONG_BYTES)]
)
def test_the_shortcut_chooses_the_executor_of_the_full_path(kind, runner, engine, payload_bytes):
    case = (kind, runner, engine, payload_bytes)
    assert executor_chosen_by(CallTable.admit, *case) == executor_chosen_by(CallTable.screen, *case)
