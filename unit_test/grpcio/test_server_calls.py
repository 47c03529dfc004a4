"""Calls of plain handlers, and their context. Most claims hold for grpcio's server too."""

import contextvars
import queue
import threading
from collections import UserString
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from unittest.mock import Mock

import grpc
import pytest

from unit_test.support.grpcio_servers import (
    KINDS,
    TEXTS,
    Generic,
    both,
    fixed,
    handler,
    library,  # noqa: F401 - a fixture, as the next two
    looked_up,
    no_leak,  # noqa: F401
    site,  # noqa: F401
    ways,
)
from unit_test.support.rpc import WAIT_S, timeouts_until

# ruff: noqa: F811 - parameters name the imported fixtures
pytestmark = pytest.mark.live

NOT_FOUND = grpc.StatusCode.NOT_FOUND
FUNCTIONS = {
    "unary_unary": lambda request, context: request + "!",
    "unary_stream": lambda request, context: iter(request),
    "stream_unary": lambda requests, context: UserString("+".join(map(str, requests))),
    "stream_stream": lambda requests, context: (each + "!" for each in requests),
}


class Replacing(grpc.ServerInterceptor):
    def __init__(self, replace):
        self._replace = replace

    def intercept_service(self, continuation, handler_call_details):
        return self._replace(continuation, handler_call_details)


def unary(function, way=fixed):
    return way(M=handler("unary_unary", function))


@pytest.mark.slow
@both
@ways
@pytest.mark.parametrize("aio", [False, True])
def test_all_four_kinds_are_served_with_their_serializers(site, way, aio):
    site.serve(way(**{kind: handler(kind, FUNCTIONS[kind], **TEXTS) for kind in KINDS}), aio=aio)
    found = [site.call(kind, [b"ab", b"c"], f"/t.T/{kind}")[0] for kind in KINDS]
    assert found == [[b"ab!"], [b"a", b"b"], [b"ab+c"], [b"ab!", b"c!"]]
    assert site.status(method="/t.T/Other")[0] == "UNIMPLEMENTED"


@both
@ways
def test_metadata_goes_both_ways_as_pairs(site, way):
    def answer(request, context):
        assert isinstance(context, grpc.ServicerContext)
        assert context.trailing_metadata() is None
        context.send_initial_metadata([("first", "1")])
        with pytest.raises(ValueError, match="(?i)initial metadata"):
            context.send_initial_metadata([("first", "2")])
        context.set_trailing_metadata([("replaced", "1")])
        given = context.invocation_metadata()
        context.set_trailing_metadata([each for each in given if each.key != "user-agent"])
        assert len(context.trailing_metadata()) == 3
        return dict(given)["user-agent"].encode()

    site.serve(unary(answer, way))
    sent = (("a", "1"), ("a", "2"), ("b-bin", b"\0\xff"))
    [agent], call = site.call(metadata=sent)
    assert agent.startswith(b"grpc-python/")
    assert (call.initial_metadata(), call.trailing_metadata()) == ((("first", "1"),), sent)


@both
@ways
def test_a_status_is_set_or_raised(site, way):
    def answer(request, context):
        assert (context.code(), context.details()) == (None, None)
        if request == b"set":
            context.set_code(NOT_FOUND)
            context.set_details("größe".encode())
            assert (context.code(), context.details()) == (NOT_FOUND, "größe".encode())
            return None
        if request == b"status":
            status = SimpleNamespace(code=NOT_FOUND, details="s", trailing_metadata=[("k", "v")])
            context.abort_with_status(status)
        code = {b"abort": NOT_FOUND, b"ok": grpc.StatusCode.OK, b"number": 5}[request]
        with pytest.raises(Exception, match="^$") as raised:
            context.abort(code, "why")
        assert raised.type is Exception
        return b"ignored"

    site.serve(unary(answer, way))
    assert site.status(requests=[b"set"]) == ("NOT_FOUND", "größe")
    assert site.status(requests=[b"abort"]) == ("NOT_FOUND", "why")
    assert site.status(requests=[b"ok"]) == ("UNKNOWN", "")
    assert site.status(requests=[b"number"]) == ("UNKNOWN", "why")
    assert site.status(requests=[b"raises KeyError"])[0] == "UNKNOWN"
    assert site.call(requests=[b"status"])[1].trailing_metadata() == (("k", "v"),)


@both
@ways
def test_messages_that_cannot_be_converted_or_are_too_long_fail_their_call(site, way):
    options = [("grpc.max_receive_message_length", 5), ("grpc.max_send_message_length", 8)]
    double = handler("unary_unary", lambda request, context: request * 2 or None, **TEXTS)
    site.serve(way(M=double), options=options)
    found = [site.status(requests=[each])[0] for each in (b"1234", b"\xff", b"")]
    assert found == ["OK", "INTERNAL", "INTERNAL"]
    for request, limit in ((b"123456", "5"), (b"12345", "8")):
        code, details = site.status(requests=[request])
        assert (code, limit in details) == ("RESOURCE_EXHAUSTED", True)


@both
def test_without_options_a_request_may_have_4_mib_and_any_time(site):
    site.serve(unary(lambda request, context: b"%d" % context.time_remaining()))
    [remaining_s], _ = site.call(requests=[bytes(4 << 20)], timeout=None)
    assert int(remaining_s) > 365 * 86400
    assert site.status(requests=[bytes((4 << 20) + 1)])[0] == "RESOURCE_EXHAUSTED"


@pytest.mark.slow
@both
@pytest.mark.parametrize("end", ["reply", "caller", "deadline", "handler"])
def test_callbacks_run_however_the_call_ends(site, end):
    seen, ended = queue.SimpleQueue(), threading.Event()

    def answer(request, context):
        if not (context.is_active() and context.add_callback(ended.set)):
            return b""  # The deadline has come first.
        seen.put(context)
        if end == "handler":
            context.cancel()
        assert end == "reply" or ended.wait(WAIT_S)
        return b""

    site.serve(unary(answer))
    grpc.channel_ready_future(site.channel).result(WAIT_S)
    if end == "deadline":
        for timeout_s in timeouts_until(seen.qsize):
            (call := site.begin(timeout=timeout_s)).code()
    else:
        call = site.begin(timeout=WAIT_S)
    context = seen.get(timeout=WAIT_S)
    if end == "caller":
        call.cancel()
    assert call.code().name == {"reply": "OK", "deadline": "DEADLINE_EXCEEDED"}.get(
        end, "CANCELLED"
    )
    assert ended.wait(WAIT_S)
    assert (context.is_active(), context.add_callback(print)) == (False, False)


def test_the_requests_of_a_cancelled_call_raise_grpcios_error(site):
    raised, requests = queue.SimpleQueue(), queue.SimpleQueue()

    def answer(requests, context):
        yield requests.next()
        try:
            next(requests)
        except grpc.RpcError:
            raised.put(True)

    site.serve(fixed(M=handler("stream_stream", answer)))
    requests.put(b"a")
    call = site.begin("stream_stream", iter(requests.get, None))
    assert next(call) == b"a"
    call.cancel()
    assert raised.get(timeout=WAIT_S)
    requests.put(None)


@both
@ways
def test_a_non_blocking_handler_keeps_no_thread(site, way):
    senders = queue.SimpleQueue()

    def watch(request, context, send):
        senders.put(send)

    watch.experimental_non_blocking = True
    watches = way(M=handler("unary_stream", watch, **TEXTS))
    site.serve(watches, pool=ThreadPoolExecutor(1))
    calls = [(site.begin("unary_stream"), senders.get(timeout=WAIT_S)) for _ in range(2)]
    (good, send), (bad, send_wrong) = calls
    send(UserString("a"))
    send(None)
    send_wrong(1)
    assert (list(good), bad.code().name) == ([b"a"], "INTERNAL")


@both
def test_generic_handlers_are_asked_in_their_order_with_the_metadata(site):
    def named(name):
        return handler("unary_unary", lambda request, context: name)

    def early(details):
        return (
            named(details.method.encode()) if ("who", "me") in details.invocation_metadata else None
        )

    site.make(Generic(early), fixed(M=named(b"fixed"), R=named(b"fixed")), fixed(M=named(b"last")))
    site.server.add_registered_method_handlers("t.T", {"R": named(b"registered")})
    site.start()
    mine = [("who", "me")]
    assert site.call()[0] == [b"fixed"]
    assert site.call(metadata=mine)[0] == [b"/t.T/M"]
    assert site.call(method="/any.Thing/X", metadata=mine)[0] == [b"/any.Thing/X"]
    assert site.call(method="/t.T/R", metadata=mine)[0] == [b"registered"]


@both
def test_handlers_can_be_added_while_it_serves(site):
    echo = handler("unary_unary", lambda request, context: b"here")
    site.serve(fixed(M=echo))
    site.server.add_generic_rpc_handlers([fixed(N=echo), fixed("u.U", M=echo)])
    assert site.call(method="/t.T/N")[0] == site.call(method="/u.U/M")[0] == [b"here"]
    with pytest.raises(AttributeError, match="grpc.GenericRpcHandler"):
        site.server.add_generic_rpc_handlers([object()])


@both
def test_interceptors_run_in_their_order_and_share_context_variables(site):
    trail = contextvars.ContextVar("trail", default=b"")

    def marking(mark):
        def intercept(continuation, details):
            trail.set(trail.get() + mark + dict(details.invocation_metadata)["key"].encode())
            return continuation(details)

        return Replacing(intercept)

    site.serve(unary(lambda *_: trail.get()), interceptors=[marking(b"a"), marking(b"b")])
    assert [site.call(metadata=[("key", key)])[0] for key in "12"] == [[b"a1b1"], [b"a2b2"]]
    assert site.status()[0] == "UNKNOWN"
    assert site.status(method="/t.T/Other", metadata=[("key", "3")])[0] == "UNIMPLEMENTED"


@pytest.mark.slow
@both
@pytest.mark.parametrize("other", KINDS)
def test_an_interceptor_may_return_a_handler_of_another_kind(site, other):
    replacement = handler(other, FUNCTIONS[other], **TEXTS)
    never = {kind: handler(kind, print, request_deserializer=int) for kind in KINDS}
    site.serve(fixed(**never), interceptors=[Replacing(lambda *_: replacement)])
    wanted = [b"a" if other in KINDS[1:3] else b"a!"]
    assert [site.call(kind, [b"a"], f"/t.T/{kind}")[0] for kind in KINDS] == [wanted] * 4


@both
def test_calls_beyond_the_maximum_are_refused_for_all_methods_together(site):
    entered, go = threading.Event(), threading.Event()
    hold = handler("unary_unary", lambda *_: entered.set() or b"%d" % go.wait(WAIT_S))
    site.serve(fixed(M=hold), looked_up(N=hold), maximum_concurrent_rpcs=1)
    first = site.begin()
    assert entered.wait(WAIT_S)
    assert site.status(method="/t.T/N")[0] == "RESOURCE_EXHAUSTED"
    go.set()
    assert first.result() == b"1"


@both
@pytest.mark.parametrize("aio", [False, True])
def test_a_pool_with_an_initializer_runs_the_handlers(site, aio):
    local = threading.local()
    pool = ThreadPoolExecutor(1, initializer=lambda: setattr(local, "name", b"set"))
    failing = handler("unary_unary", lambda request, context: context.abort(NOT_FOUND, "no"))
    site.serve(unary(lambda *_: local.name), fixed(N=failing), pool=pool, aio=aio)
    assert site.call()[0] == [b"set"]
    assert site.status(method="/t.T/N") == ("NOT_FOUND", "no")


@ways
@pytest.mark.parametrize("aio", [False, True])
def test_a_unary_method_needs_a_request(site, way, aio):
    site.serve(unary(lambda *_: b"", way), aio=aio)
    assert site.status("stream_unary", []) == ("UNIMPLEMENTED", "the request has no message")


def test_stop_iteration_of_a_plain_handler_fails_its_call_in_an_async_server(site):
    site.serve(looked_up(M=handler("stream_unary", lambda requests, _: next(requests))), aio=True)
    assert site.status("stream_unary", [])[0] == "UNKNOWN"


@both
def test_a_handler_may_be_a_mock_or_have_a_pool_of_its_own(site):
    def name(request, context):
        return threading.current_thread().name.encode()

    with ThreadPoolExecutor(1, "own") as name.experimental_thread_pool:
        site.serve(unary(name), fixed(N=handler("unary_unary", Mock(return_value=b"mock"))))
        assert site.call()[0] + site.call(method="/t.T/N")[0] == [b"own_0", b"mock"]


def test_a_plain_pool_only_sets_the_workers(site):
    site.serve(
        unary(lambda *_: threading.current_thread().name.encode()), pool=ThreadPoolExecutor(3)
    )
    assert site.call()[0][0].startswith(b"libevrpc-work")
    assert site.server.rpc_server.settings.workers == 3


def test_a_worker_is_free_again_if_the_pool_drops_its_job(site):
    class Dropping(ThreadPoolExecutor):
        def submit(self, *job):
            submitted.put(job)

    submitted, ran = queue.SimpleQueue(), []
    site.serve(unary(lambda *_: ran.append(1)), pool=Dropping(1))
    for _ in range(2):
        call = site.begin()
        run, *arguments = submitted.get(timeout=WAIT_S)
        call.cancel()
    site.server.stop(None)
    run(*arguments)
    assert not ran
