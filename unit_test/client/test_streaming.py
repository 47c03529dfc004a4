"""How a stream, its call and the handler that has made the call end each other."""

import threading
from unittest.mock import Mock

import pytest

from libevrpc import RpcError, StatusCode
from libevrpc.client.streaming import Exchange, StreamCall, new_stream, offer_stream, start_upload
from libevrpc.protocols.events import BOTH_STREAMS, REQUEST_STREAM, RESPONSE_STREAM, UNARY
from unit_test.client.fakes import Rig

REQUEST = ((), {})
DENIED = RpcError(StatusCode.PERMISSION_DENIED, "denied")


@pytest.fixture
def rig(monkeypatch, clock):
    for module in ("drivers", "outgoing"):
        monkeypatch.setattr(f"libevrpc.client.{module}.monotonic_s", clock)
    return Rig(clock=clock)


@pytest.fixture
def threads(monkeypatch):
    """Collect the threads that would be started."""
    started = []
    monkeypatch.setattr(threading.Thread, "start", lambda thread: started.append(thread))
    return started


def options_for(rig, streams, **given):
    options = rig.new_options(**given)
    options.spec = options.spec.streaming(streams)
    return options


def deny(call):
    raise DENIED
    yield


@pytest.mark.parametrize(("streams", "sends"), [(RESPONSE_STREAM, False), (BOTH_STREAMS, True)])
def test_a_cancelled_handler_aborts_its_stream_and_forgets_it(rig, streams, sends):
    options = options_for(rig, streams)
    options.scope = Mock()
    stream = new_stream(options)
    offer_stream(stream, options, b"")
    (abort,), keywords = options.scope.on_cancel.call_args
    abort(DENIED)
    assert (keywords, stream.aborted, stream.error.code) == ({"sends": sends}, True, DENIED.code)
    assert rig.cancelled == rig.calls != []
    options.scope.forget.assert_called_once_with(abort)


def test_a_stream_that_has_ended_before_its_call_is_forgotten_too(rig):
    options = options_for(rig, UNARY)
    options.scope = Mock()
    stream = new_stream(options)
    stream._end_(DENIED)
    offer_stream(stream, options, b"")
    options.scope.forget.assert_called_once()


@pytest.mark.parametrize("connected", [False, True])
@pytest.mark.parametrize("streams", [UNARY, BOTH_STREAMS])
def test_only_the_call_of_an_accepted_raw_stream_outlives_it(rig, streams, connected):
    options = options_for(rig, streams)
    stream = new_stream(options)
    offer_stream(stream, options, b"")
    stream.connected = connected
    stream._end_(None)
    assert (not rig.cancelled) == (connected and streams == UNARY)


def test_an_upload_fails_with_its_stream(rig):
    exchange = Exchange(options_for(rig, REQUEST_STREAM), None)
    future = start_upload(exchange, [], here=True)
    exchange.stream._end_(DENIED)
    assert future.exception(0.0) is DENIED
    assert not exchange.cancel()


def test_a_refused_upload_takes_no_request(rig):
    requests = iter([REQUEST])
    exchange = Exchange(options_for(rig, REQUEST_STREAM, interceptors=[deny]), None)
    assert start_upload(exchange, requests, here=True).exception(0.0) is DENIED
    assert (list(requests), exchange.stream.closed) == ([REQUEST], True)


def test_sending_raises_the_refusal_of_an_interceptor(rig):
    call = StreamCall(Exchange(options_for(rig, BOTH_STREAMS, interceptors=[deny]), None))
    with pytest.raises(RpcError, match="denied"):
        call.send(REQUEST)


def test_an_exit_from_the_requests_ends_the_call_and_the_main_thread(rig):
    exchange = Exchange(options_for(rig, REQUEST_STREAM), None)
    with pytest.raises(SystemExit):
        start_upload(exchange, iter(Mock(side_effect=SystemExit), None), here=True)
    assert rig.cancelled == rig.calls != []


def test_requests_are_sent_by_a_thread_that_cannot_delay_the_exit(rig, threads):
    with StreamCall(Exchange(options_for(rig, BOTH_STREAMS), None), []) as call:
        assert [each.daemon for each in threads] == [True]
        assert not call._exchange_.stream.takes_turns
    assert rig.cancelled == rig.calls != []


@pytest.mark.parametrize("has_ended", [False, True])
def test_only_a_running_call_needs_a_thread_when_it_is_dropped(rig, threads, has_ended):
    call = StreamCall(Exchange(options_for(rig, BOTH_STREAMS), None))
    assert call._exchange_.stream.takes_turns
    if has_ended:
        assert call.cancel()
    del call
    assert [each.daemon for each in threads] == ([] if has_ended else [True])
    for thread in threads:
        thread.run()
    assert rig.cancelled == rig.calls != []
