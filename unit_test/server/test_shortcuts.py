"""A shortcut on the server's call path changes nothing but the cost of a call."""

import ast
import inspect
import logging
import textwrap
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
from libevrpc.server.calls.call import ServerCall
from libevrpc.server.calls.endings import count_end
from libevrpc.server.calls.history import CallHistory
from libevrpc.server.calls.policy import CallPolicy
from libevrpc.server.calls.table import CallHost, CallTable
from libevrpc.server.executors.executors import Executors
from libevrpc.server.services.methods import MethodEntry, MethodTable
from unit_test.support.rpc import ECHO, echo_pb2, pool_of, request

# -- a new rule -----------------------------------------------------------------------------


def names_used_by(*functions):
    """Return the attributes that these functions read, and the methods that they call."""
    names = set()
    for function in functions:
        nodes = list(ast.walk(ast.parse(textwrap.dedent(inspect.getsource(function)))))
        attributes = [each for each in nodes if isinstance(each, ast.Attribute)]
        containers = {each.value for each in attributes}
        called = {each.func for each in nodes if isinstance(each, ast.Call)}
        for each in attributes:
            is_read = isinstance(each.ctx, ast.Load) and each not in containers
            if is_read and each.attr.islower():
                names.add(f"{each.attr}()" if each in called else each.attr)
    return names


ADVICE = (
    "Common calls skip this step, and so would skip a new rule in it. Add the rule's condition to"
    " libevrpc/server/calls/shortcuts.py and a case to this file. Then update this test."
)
ADMISSION = (
    CallTable.screen,
    CallTable._start_if_room,  # noqa: SLF001
    CallHost.admits,
    CallTable._limit_error,  # noqa: SLF001
    CallTable._equip,  # noqa: SLF001
    CallPolicy.admit,
    CallPolicy.acquire,
)
ADMISSION_FLAGS = (
    shortcuts.method_needs_checks,
    shortcuts.connection_needs_checks,
    CallTable.update_shortcut,
    CallPolicy.update_shortcut,
    ServerEngine.decide_shortcuts,
)
ADMISSION_EXEMPT = {
    "listed above": "_start_if_room() _limit_error() _equip() admit() update_shortcut()",
    "`admit` does the same": "find() name in_flight calls_max enter() start()",
    "`admit` skips only where no worker is waited for": "has_room() admits()",
    "only while calls wait for a worker": "until_s refuses_excess queue is_async patience_s()",
    "only while the credentials are not settled": "check() admits_certificates now_s",
    "only with access rules": "identities() _callers_of() isdisjoint() service method",
    "only at the limit on calls": "_count_exempt()",
    "only with a limiter": "acquire() release limit lock owner deadline_limiter note_overload()",
    "only with streams": "stream_counts() open_stream() append()",
    "only with a gate": "gate() close",
    "only with `log_calls`": "log_request()",
    "only at a stop": "repeats_refusals",
    "only for internal methods": "_answer_internal()",
    "they decide nothing": "refuse() error() from_errno() label peer host entry request",
}
"""Why a name that no flag depends on cannot matter for a request that takes the shortcut."""
ENDING = (CallTable.record, count_end, ServerCall.release, ServerCall.run_end_hooks)
ENDING_EXEMPT = {
    "listed above": "release() run_end_hooks()",
    "`finish` checks the same": "within_limit() arrived_s returned_s slow_call_s remove_work()",
    "only for calls that have not run": "withdraw()",
    "only after `watched_share` of the time, or with a limiter": "deadline_limiter watch()",
    "only for errors": "add_error() add_move() answered cancel() cancel_error() code on_ended()",
    "only for interrupted calls": "note_interruption()",
    "only for expired calls": "expired_at_caller oneway due() warning() label",
    "only after a missed deadline": "missed_deadline awaited_hop() hop origin",
    "only for slow calls": "add_slow() streams",
    "they decide nothing": "entry history lock peer request started_s",
}


@pytest.mark.parametrize(
    ("steps", "flags", "exempt"),
    [
        (ADMISSION, ADMISSION_FLAGS, ADMISSION_EXEMPT),
        (ENDING, [shortcuts.call_needs_recording], ENDING_EXEMPT),
    ],
    ids=["admission", "ending"],
)
def test_a_step_that_may_be_skipped_uses_only_what_its_flags_cover(steps, flags, exempt):
    uncovered = names_used_by(*steps) - names_used_by(*flags)
    assert uncovered == {name for names in exempt.values() for name in names.split()}, ADVICE


def count_decisions(function):
    """Count the conditions of a function, and its calls, each of which may hide a condition."""
    nodes = list(ast.walk(ast.parse(textwrap.dedent(inspect.getsource(function)))))
    kinds = ast.If | ast.IfExp | ast.While | ast.match_case | ast.Call
    operators = sum(len(each.values) - 1 for each in nodes if isinstance(each, ast.BoolOp))
    return operators + sum(isinstance(each, kinds) for each in nodes)


def test_a_step_that_may_be_skipped_gains_no_rule_unnoticed():
    """A rule can do without new names, if it combines known ones or calls a plain function."""
    reviewed = {
        "screen": 22,
        "_start_if_room": 11,
        "admits": 5,
        "_limit_error": 15,
        "_equip": 12,
        "admit": 13,
        "acquire": 8,
        "record": 17,
        "count_end": 37,
        "release": 6,
        "run_end_hooks": 2,
    }
    assert {each.__name__: count_decisions(each) for each in ADMISSION + ENDING} == reviewed, ADVICE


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


def observe(world, caplog, handler, wire, settings):
    """Make calls of each kind; return all that their caller, handler and operator can see."""
    caplog.clear()
    server = RpcServer("127.0.0.1:0", threads=1, **settings)
    server.add_service(handler, ECHO)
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


@pytest.mark.virtual
@pytest.mark.parametrize(("handler", "wire"), [(InlineEcho, "prpc"), (AsyncEcho, "grpc")])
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


@pytest.mark.parametrize("kind", ["inline", "fast", "slow", "async"])
@pytest.mark.parametrize("runner", ["pool thread", "worker", "worker that takes no jobs"])
@pytest.mark.parametrize(  # gRPC allows no shortcuts for longer messages
    ("engine", "payload_bytes"), [(PrpcServer, 4 * LONG_BYTES), (GrpcServer, LONG_BYTES)]
)
def test_the_shortcut_chooses_the_executor_of_the_full_path(kind, runner, engine, payload_bytes):
    case = (kind, runner, engine, payload_bytes)
    assert executor_chosen_by(CallTable.admit, *case) == executor_chosen_by(CallTable.screen, *case)
