"""What a handler reads from its controller, and what its changes do to the call."""

import weakref
from types import SimpleNamespace
from unittest import mock

import pytest

from libevrpc import RpcError, StatusCode, UsageError
from libevrpc.protocols.events import REQUEST_STREAM, RESPONSE_STREAM, UNARY
from unit_test.server.lone_table import LoneTable

pytestmark = pytest.mark.virtual

GRPC_GZIP = 2


@pytest.fixture
def lone(world):
    return LoneTable(world)


@pytest.fixture
def controller(lone):
    return lone.admit(timeout_ms=2000).new_controller()


def test_the_remaining_time_falls_to_zero(world, controller):
    for left_s in (0.5, 0.0):
        world.advance(1.5)
        assert controller.time_remaining() == pytest.approx(left_s, abs=0.001)
        assert controller.time_remaining_s() == pytest.approx(left_s, abs=0.001)


def test_a_code_can_be_taken_back_but_an_abort_cannot(controller):
    controller.set_details("first")
    controller.set_code(5)
    assert (controller.code(), controller.error_text(), controller.failed()) == (5, "first", True)
    controller.set_code(0)
    assert (controller.code(), controller.error_text(), controller.failed()) == (0, "", False)
    status = SimpleNamespace(code=7, details="second", trailing_metadata=[("key", "value")])
    with pytest.raises(RpcError, match="second"):
        controller.abort_with_status(status)
    assert (controller.code(), controller.details()) == (7, "second")
    controller.set_code(0)
    assert controller.failure.details == {"key": "value"}
    with pytest.raises(UsageError, match="set_failed with OK"):
        controller.set_failed("fine", 0)


@pytest.mark.parametrize(
    ("step", "code", "text"),
    [
        (lambda each: each.set_code(5), 5, ""),
        (lambda each: each.abort(5, "own"), 5, "own"),
        (lambda each: each.set_details("own"), 2, "own"),
        (lambda each: each.set_failed("own", 5), 2, "ValueError: later"),
        (lambda each: each.set_failed("old", 5) or each.set_details("own"), 5, "own"),
    ],
)
def test_a_status_that_is_set_as_in_grpcio_outlasts_an_exception(lone, step, code, text):
    def handler(controller):
        try:
            step(controller)
        finally:
            raise ValueError("later")

    lone.run(handler)
    assert [(each.code, each.text) for each in lone.answers] == [(code, text)]


@pytest.mark.parametrize("streams", [None, REQUEST_STREAM])
def test_a_single_response_stays_uncompressed_once_that_is_asked_for(world, streams):
    controller = LoneTable(world, streams=streams or UNARY).admit(streams=streams).new_controller()
    controller.set_compression(GRPC_GZIP)
    assert controller.compress_type
    controller.disable_next_message_compression()
    controller.set_compression(GRPC_GZIP)
    assert not controller.compress_type


def test_a_stream_leaves_only_its_next_response_uncompressed(world):
    call = LoneTable(world, streams=RESPONSE_STREAM).admit(streams=RESPONSE_STREAM)
    controller = call.new_controller()
    controller.set_compression(GRPC_GZIP)
    controller.disable_next_message_compression()
    assert call.stream.compress_type == controller.compress_type != 0
    assert call.stream.next_uncompressed is True


@pytest.mark.parametrize("name", ["wait_cancelled", "wait_stopping"])
def test_repeated_waits_share_one_hook_and_end_with_a_cancel(world, controller, name):
    wait = getattr(controller, name)
    controller.on_cancel = mock.Mock(wraps=controller.on_cancel)
    with world.takes(1):
        assert [wait(0.5), wait(0.5)] == [False, False]
        assert (controller.is_active(), controller.done()) == (True, False)
        controller.cancel()
        assert wait(9)
    assert (controller.is_active(), controller.done()) == (False, True)
    assert controller.on_cancel.call_count == 1


def test_a_late_hook_runs_at_once_or_is_refused(lone, controller):
    ran = []
    lone.policy.callbacks = SimpleNamespace(run=lambda callback, _: callback() or True)
    controller.cancel()
    controller.on_cancel(lambda: ran.append("cancel"))
    controller.add_done_callback(ran.append)
    assert controller.add_callback(lambda: ran.append("refused")) is False
    assert ran == ["cancel", controller]


def test_an_answered_call_and_an_ended_wait_forget_their_hooks(lone):
    def hook():
        pass

    call, deferred = lone.defer()
    call.controller.on_cancel(hook)
    call.add_end_hook(hook)
    call.after_deferred(hook)
    with lone.policy.stop_notice.waking(hook):
        deferred.reply(b"")
    reference = weakref.ref(hook)
    del hook
    assert reference() is None


@pytest.mark.parametrize(("waiting", "runs"), [(65_535, 0), (65_536, 1)])
def test_callbacks_beyond_the_queues_limit_run_at_once(lone, controller, waiting, runs):
    ran = []
    queued = []

    def run(callback, waiting_max):
        return waiting < waiting_max and not queued.append(callback)

    lone.policy.callbacks = SimpleNamespace(run=run)
    assert controller.add_callback(lambda: ran.append(1))
    controller.cancel()
    assert (len(ran), len(queued)) == (runs, 1 - runs)


def test_an_abort_fails_a_deferred_call_at_once(lone):
    call, _ = lone.defer()
    with pytest.raises(RpcError, match="none"):
        call.controller.abort(StatusCode.NOT_FOUND, "none")
    assert [each.code for each in lone.answers] == [StatusCode.NOT_FOUND]


def test_a_raw_stream_is_reset_by_a_failure_but_not_by_a_second_answer(lone):
    call, deferred = lone.defer(streams=UNARY)
    controller = call.controller
    stream = controller.accept_stream(b"")
    assert not deferred.fail(RpcError(StatusCode.ABORTED, "late"))
    stream.on_handler_error.assert_not_called()
    controller.set_failed("broken")
    stream.on_handler_error.assert_called_once()
