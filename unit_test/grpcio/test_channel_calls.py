"""Calls through a channel for threads. Most tests also run with grpcio's, which is the model."""

import contextlib
import gc
import queue
import threading

import grpc
import pytest

import libevrpc.grpc
from libevrpc import UsageError
from libevrpc.grpc.calling import calls as channel_calls
from unit_test.support.grpcio_channels import (
    BOTH,
    DOWN,
    INITIAL,
    ONE,
    TRAILING,
    UP,
    fails_with,
    grpcio_server,
)
from unit_test.support.grpcio_channels import no_leak as no_leak
from unit_test.support.net import dead_address
from unit_test.support.rpc import WAIT_S, wait_until
from unit_test.support.streams import KINDS, Kinds, message

pytestmark = pytest.mark.live


@pytest.fixture
def service():
    with grpcio_server() as served:
        yield served


@pytest.fixture(params=[grpc.insecure_channel, libevrpc.grpc.channel], ids=["grpcio", "ours"])
def connect(request):
    return request.param


@pytest.fixture
def channel(connect, service):
    with connect(service.address) as made:
        yield made


@pytest.fixture
def ours(service):
    with libevrpc.grpc.channel(service.address) as made:
        yield made


def broken(*_):
    raise OSError("as planned")


@pytest.mark.slow
@pytest.mark.parametrize("compression", [None, grpc.Compression.Gzip, grpc.Compression.Deflate])
def test_four_kinds(channel, compression):
    long = bytes(300_000)
    assert channel.unary_unary(ONE)(long, compression=compression) == long
    assert channel.unary_unary(ONE).future(b"", compression=compression).result() == b""
    assert list(channel.unary_stream(DOWN)(b"a b", compression=compression)) == [b"a", b"b"]
    assert channel.stream_unary(UP)(iter([b"a", long]), compression=compression) == b"a" + long
    assert channel.stream_unary(UP).future(iter([]), compression=compression).result() == b""
    assert (
        list(channel.stream_stream(BOTH)(iter([long] * 3), compression=compression)) == [long] * 3
    )


def test_metadata_both_ways(channel, service):
    sent = [("a", "1"), (b"a", b"2"), ("b-bin", b"\x00,"), ("user-agent", "forwarded")]
    calls = [
        channel.unary_unary(ONE).with_call(b"a", metadata=sent)[1],
        channel.unary_unary(ONE).future(b"a", metadata=sent),
        channel.stream_unary(UP).with_call(iter([b"a"]), None, sent)[1],
        channel.unary_stream(DOWN)(b"", metadata=sent),
        channel.stream_stream(BOTH)(iter([]), metadata=sent),
    ]
    for call in calls:
        assert isinstance(call, grpc.Call)
        assert (call.initial_metadata(), call.trailing_metadata()) == (INITIAL, TRAILING)
        assert (call.code(), call.details()) == (grpc.StatusCode.OK, "")
        assert (call.exception(), call.traceback(), call.time_remaining()) == (None, None, None)
        assert (call.is_active(), call.cancel(), call.add_callback(broken)) == (False,) * 3
    for received in service.calls:
        assert [each for each in received if each.key != "user-agent"] == [
            ("a", "1"), ("a", "2"), ("b-bin", b"\x00,"),
        ]  # fmt: skip


@pytest.mark.parametrize(
    ("pair", "error"),
    [(("Upper", "a"), ValueError), (("a", "\n"), ValueError), (("a-bin", "text"), TypeError)],
)
def test_invalid_metadata_is_refused_at_once(ours, pair, error):
    with pytest.raises(error):
        ours.unary_unary(ONE)(b"", metadata=[pair])


@pytest.mark.parametrize(
    "call",
    [
        lambda channel: channel.unary_unary(ONE)(b"fail"),
        lambda channel: channel.unary_unary(ONE).future(b"fail").result(),
        lambda channel: channel.stream_unary(UP)(iter([b"a", b"fail"])),
        lambda channel: list(channel.unary_stream(DOWN)(b"a fail")),
    ],
)
def test_an_error_is_its_call_and_its_future(channel, call):
    with fails_with("NOT_FOUND", "as asked") as caught:
        call(channel)
    error = caught.value
    assert (error.initial_metadata(), error.trailing_metadata()) == (INITIAL, TRAILING)
    assert (error.exception(), error.done(), error.cancelled()) == (error, True, False)
    assert error.traceback() is not None
    assert "as asked" in str(error)
    assert "as asked" in error.debug_error_string()


def test_responses_come_before_the_error(channel):
    call = channel.unary_stream(DOWN)(b"a b fail")
    assert [next(call), call.next()] == [b"a", b"b"]
    with fails_with("NOT_FOUND"):
        next(call)


def test_a_stream_is_done_only_when_it_is_read(channel):
    call = channel.unary_stream(DOWN)(b"a b")
    assert next(call) == b"a"
    channel.unary_unary(ONE)(b"")  # by now the rest has probably arrived
    assert not call.done()
    assert next(call) == b"b"
    wait_until(call.done)


def test_the_status_of_an_unread_stream_can_be_awaited(ours):
    call = ours.unary_stream(DOWN, None, lambda data: 1 // int(data))(b"1 0")
    assert call.code() is grpc.StatusCode.OK
    assert next(call) == 1
    with fails_with("INTERNAL", "ZeroDivisionError"):
        next(call)


@pytest.mark.parametrize("kind", ["future", "stream"])
def test_cancel(channel, service, kind):
    start = channel.unary_unary(ONE).future if kind == "future" else channel.unary_stream(DOWN)
    call, ends = start(b"wait"), queue.SimpleQueue()
    assert service.waiting.get(timeout=WAIT_S) > 10**10  # no deadline
    call.add_done_callback(ends.put)
    assert call.add_callback(lambda: ends.put("ended"))
    with pytest.raises(grpc.FutureTimeoutError):
        call.result(0.001)
    assert (call.running(), call.cancel(), call.cancelled(), call.cancel()) == (1, 1, 1, 0)
    assert (call.code(), call.trailing_metadata()) == (grpc.StatusCode.CANCELLED, ())
    with pytest.raises(grpc.FutureCancelledError):
        call.result()
    assert [ends.get(timeout=WAIT_S), ends.get(timeout=WAIT_S)] == [call, "ended"]
    assert service.ended.get(timeout=WAIT_S)


def test_initial_metadata_comes_before_the_response(ours):
    for call in (ours.unary_unary(ONE).future(b"wait"), ours.unary_stream(DOWN)(b"wait")):
        assert (call.initial_metadata(), call.done()) == (INITIAL, False)


def test_dropping_a_stream_cancels_it(channel, service):
    call = channel.unary_stream(DOWN)(b"wait")
    service.waiting.get(timeout=WAIT_S)
    del call
    gc.collect(0)
    assert service.ended.get(timeout=WAIT_S)


def test_deadlines(channel, service):
    call = channel.unary_unary(ONE).future(b"wait", timeout=100)
    assert 90 < call.time_remaining() <= 100
    assert 90 < service.waiting.get(timeout=WAIT_S) <= 101
    call.cancel()
    for timeout in (0.05, 0, -1):
        with fails_with("DEADLINE_EXCEEDED"):
            channel.unary_unary(ONE)(b"wait", timeout)
        with fails_with("DEADLINE_EXCEEDED"):
            next(channel.unary_stream(DOWN)(b"wait", timeout))


def test_time_outs_of_any_length(ours):
    assert ours.unary_unary(ONE).with_call(b"", 10**8)[1].time_remaining() > 10**7
    assert ours.unary_unary(ONE).with_call(b"", float("inf"))[1].time_remaining() is None


def test_a_callback_may_make_a_blocking_call(channel, service):
    method, results = channel.unary_unary(ONE), queue.SimpleQueue()
    call = method.future(b"wait")
    call.add_done_callback(lambda _: results.put(method(b"inner")))
    call.cancel()
    assert results.get(timeout=WAIT_S) == b"inner"
    call.add_done_callback(lambda _: results.put(threading.current_thread()))
    assert results.get_nowait() is threading.current_thread()


def test_closing_cancels_calls_and_refuses_further_ones(channel, service):
    method = channel.unary_unary(ONE)
    calls = [method.future(b"wait"), channel.unary_stream(DOWN)(b"wait")]
    for _ in calls:
        service.waiting.get(timeout=WAIT_S)
    channel.close()
    assert [each.code() for each in calls] == [grpc.StatusCode.CANCELLED] * 2
    with pytest.raises(ValueError, match="closed"):
        method(b"")


def test_statuses_of_errors_in_the_client(channel):
    for call in (channel.unary_unary(ONE, broken), channel.unary_stream(DOWN, broken)):
        with fails_with("INTERNAL"):
            call(b"")
    with fails_with("INTERNAL"):
        channel.stream_unary(UP, broken)(iter([b""]))
    with fails_with("INTERNAL"):
        channel.unary_unary(ONE, None, broken)(b"")
    with fails_with("INTERNAL"):
        channel.unary_unary(ONE, lambda _: None)(b"")
    with fails_with("INTERNAL"):
        next(channel.unary_stream(DOWN, None, broken)(b"a wait"))
    with fails_with("UNKNOWN"):
        channel.stream_unary(UP)(map(broken, [b""]))
    with fails_with("UNIMPLEMENTED"):
        channel.unary_unary("/bytes.Bytes/Other")(b"")
    with fails_with("RESOURCE_EXHAUSTED"):
        channel.unary_unary(ONE)(bytes(4 * 2**20 + 1))


def test_limits_of_messages(connect, service):
    options = [("grpc.max_send_message_length", 20), ("grpc.max_receive_message_length", 10)]
    with connect(service.address, options=options) as channel:
        assert channel.unary_unary(ONE)(bytes(10)) == bytes(10)
        for size in (11, 21):
            with fails_with("RESOURCE_EXHAUSTED"):
                channel.unary_unary(ONE)(bytes(size))
            with fails_with("RESOURCE_EXHAUSTED"):
                list(channel.stream_stream(BOTH)(iter([bytes(size)])))
    with connect(service.address, options=[("grpc.max_receive_message_length", -1)]) as channel:
        assert len(channel.unary_unary(ONE)(bytes(5 * 2**20))) == 5 * 2**20


def test_our_own_limits_have_the_statuses_of_grpc(service):
    with libevrpc.grpc.channel(service.address, body_bytes_max=20_000) as channel:
        with fails_with("RESOURCE_EXHAUSTED", "body_bytes_max"):
            channel.unary_unary(ONE)(bytes(20_001))
        with fails_with("RESOURCE_EXHAUSTED", "body_bytes_max"):
            channel.stream_unary(UP)([bytes(20_001)])
        with fails_with("INTERNAL", "grpc-status"):
            channel.unary_unary(ONE)(b"", metadata=[("grpc-status", "a")])


def test_a_dead_server_fails_a_call_at_once(connect):
    with connect(dead_address()) as channel:
        with fails_with("UNAVAILABLE"):
            channel.unary_unary(ONE)(b"")
        call = channel.stream_stream(BOTH)(iter([b""]))
        assert (call.code(), call.initial_metadata()) == (grpc.StatusCode.UNAVAILABLE, ())


class Stamp(grpc.UnaryUnaryClientInterceptor, grpc.StreamStreamClientInterceptor):
    def intercept_unary_unary(self, continuation, details, request):
        return continuation(details._replace(metadata=[("stamp", "yes")]), request)

    intercept_stream_stream = intercept_unary_unary


def test_interceptors(channel, service):
    stamped = grpc.intercept_channel(channel, Stamp())
    assert stamped.unary_unary(ONE).future(b"a").result() == b"a"
    assert list(stamped.stream_stream(BOTH)(iter([b"a"]))) == [b"a"]
    with fails_with("NOT_FOUND"):
        stamped.unary_unary(ONE)(b"fail")
    assert [dict(each)["stamp"] for each in service.calls] == ["yes"] * 3


def test_interceptors_as_an_argument(service):
    with libevrpc.grpc.channel(service.address, interceptors=[Stamp()]) as channel:
        channel.unary_unary(ONE)(b"")
    assert dict(service.calls[0])["stamp"] == "yes"


def test_a_blocking_call_is_decoded_on_its_own_thread(ours):
    method = ours.unary_unary(ONE, None, lambda _: threading.current_thread())
    assert isinstance(method, grpc.UnaryUnaryMultiCallable)
    assert method(b"") is method.with_call(b"")[0] is threading.current_thread()


def test_wrong_arguments_are_named(ours):
    with pytest.raises(UsageError, match="Service/Method"):
        ours.unary_unary("One")
    with pytest.raises(UsageError, match="grpc.Compression"):
        ours.unary_unary(ONE)(b"", compression=7)
    with pytest.raises(UsageError, match="grpc.Compression"):
        libevrpc.grpc.channel("host:1", compression=7)


def test_methods_are_kept_up_to_a_limit(ours, monkeypatch):
    class Unhashable(list):
        __call__ = staticmethod(bytes.upper)

    monkeypatch.setattr(channel_calls, "_METHODS_KEPT_MAX", 2)
    methods = ours.methods
    first = methods.get(ONE, (False, False), None, None)
    assert methods.get(ONE.encode(), (False, False), None, None) is first
    ours.unary_stream(DOWN), ours.stream_unary(UP)
    assert methods.get(ONE, (False, False), None, None) is not first
    assert ours.unary_unary(ONE, Unhashable())(b"a") == b"A"


def test_a_gateway_that_passes_our_trailers_on_is_called_once(ours, service):
    service.busy_trailers = (("evrpc-errno", "2004"),)
    with fails_with("UNAVAILABLE"):
        ours.unary_unary(ONE)(b"busy", WAIT_S)
    assert len(service.calls) == 1


@pytest.mark.parametrize(("last", "code"), [(b"fail", "NOT_FOUND"), (b"cancel", "CANCELLED")])
def test_a_stream_that_fails_is_active_until_its_responses_are_read(channel, service, last, code):
    call, found = channel.unary_stream(DOWN)(b"a b " + last, WAIT_S), []
    wait_until(lambda: service.calls)
    channel.unary_unary(ONE)(b"the status has had time to arrive")
    with contextlib.suppress(grpc.RpcError):
        while call.is_active():
            found.append(next(call))
    assert (found, call.code().name) == ([b"a", b"b"], code)


@pytest.mark.slow
@pytest.mark.parametrize("words", [b"a b", b"a fail"])
@pytest.mark.parametrize("timeout_s", [0.5, None])
def test_unread_responses_do_not_keep_a_call_active_for_ever(channel, service, words, timeout_s):
    call, ended = channel.unary_stream(DOWN)(words, timeout_s), threading.Event()
    call.add_done_callback(lambda _: ended.set())
    if timeout_s is None:
        wait_until(lambda: service.calls)
        channel.unary_unary(ONE)(b"the status has had time to arrive")
        channel.close()
    assert ended.wait(WAIT_S)


def stream_of(call):
    return vars(call)["_call_state"].exchange.stream


def test_a_call_with_a_callback_that_is_dropped_with_unread_responses_ends(ours):
    call, ended = ours.unary_stream(DOWN)(b"a b"), threading.Event()
    call.add_done_callback(lambda _: ended.set())
    wait_until(lambda: stream_of(call).closed)
    call = None
    wait_until(lambda: (gc.collect(), ended.is_set())[1])


def test_the_cancel_of_a_handler_ends_its_call_with_unread_responses(service, rpc_serve):
    class Relay(Kinds):
        def one(self, request):
            call = inner.unary_stream(DOWN)(b"a wait")
            call.add_done_callback(lambda _: ended.set())
            wait_until(lambda: vars(stream_of(call))["_inbox"])
            has_unread.set()
            done.put(ended.wait(WAIT_S))
            return request

    has_unread, ended, done = threading.Event(), threading.Event(), queue.SimpleQueue()
    with libevrpc.grpc.channel(service.address, pass_deadline=True) as inner:
        served = rpc_serve(Relay())
        future = served.client.stub(KINDS).One.future(message(), timeout_s=4 * WAIT_S)
        assert has_unread.wait(WAIT_S)
        future.cancel()
        assert done.get(timeout=2 * WAIT_S)
