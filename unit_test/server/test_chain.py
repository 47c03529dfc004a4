"""What interceptors see of a call that ends in an unusual way, and how often a reply is encoded."""

import contextlib

import pytest

from libevrpc import RpcError, StatusCode
from libevrpc.interceptors import log_call
from libevrpc.protocols.events import RESPONSE_STREAM
from libevrpc.server.calls.call import call_of
from libevrpc.server.calls.chain import start_non_blocking
from unit_test.server.lone_table import LoneTable

pytestmark = pytest.mark.virtual


class Outcomes(list):
    def __call__(self, call):
        try:
            yield
        except RpcError as error:
            self.append(error.code)
            raise
        self.append(call.response)


@pytest.mark.parametrize(
    ("end", "outcome"),
    [
        (lambda each: each.defer().reply(b"late"), b"late"),
        (lambda each: each.defer().reply(bytes(20_000)), StatusCode.INTERNAL),
        (lambda each: each.defer().fail(RpcError(StatusCode.ABORTED, "no")), StatusCode.ABORTED),
        (lambda each: each.cancel(), StatusCode.CANCELLED),
    ],
)
def test_an_interceptor_sees_how_a_deferred_call_ends(world, caplog, end, outcome):
    lone = LoneTable(world, interceptors=[seen := Outcomes()], body_bytes_max=20_000)
    call, _ = lone.defer()
    assert seen == []
    end(call.controller)
    assert (seen, call.leave_interceptors) == ([outcome], None)
    assert bool(caplog.records) == (outcome is StatusCode.INTERNAL)


def test_only_the_first_deferred_answer_is_held(world):
    lone = LoneTable(world, interceptors=[lambda call: (yield)])

    def handler(controller):
        assert controller.defer().reply(b"first")
        assert not controller.defer().fail(RpcError(StatusCode.ABORTED, "second"))
        assert lone.answers == []

    lone.run(handler)
    assert lone.answers == [b"first"]


@pytest.mark.parametrize("is_early", [False, True])
def test_an_interceptor_may_defer_the_reply_itself(world, is_early):
    kept = []

    def answer_later(call):
        kept.append(call.controller.defer())
        call.response = b"ignored"
        if is_early:
            kept[0].reply(b"deferred")

    lone = LoneTable(world, interceptors=[answer_later])
    lone.run()
    assert kept[0].reply(b"deferred") != is_early
    assert lone.answers == [b"deferred"]


def test_the_interceptors_of_the_library_hold_no_deferred_reply(world):
    def handler(controller):
        controller.defer().reply(b"early")
        assert lone.answers == [b"early"]
        raise ValueError

    lone = LoneTable(world, interceptors=[log_call])
    lone.run(handler)
    assert lone.answers == [b"early"]


@pytest.mark.parametrize(
    "stop",
    [lambda call: call.controller.cancel(), lambda call: call.controller.set_failed("no", 1)],
)
def test_a_call_that_ends_in_an_interceptor_skips_its_handler(world, stop):
    lone = LoneTable(world, interceptors=[seen := Outcomes(), stop])
    lone.run(seen.append)
    assert seen == [StatusCode.CANCELLED]


def test_an_outer_interceptor_sees_a_cancel_that_follows_the_handler(world):
    def cancel(call):
        yield
        call.controller.cancel()

    LoneTable(world, interceptors=[seen := Outcomes(), cancel]).run()
    assert seen == [StatusCode.CANCELLED]


def test_a_handler_gets_the_metadata_that_an_interceptor_has_replaced(world):
    lone = LoneTable(world, interceptors=[lambda call: setattr(call, "metadata", {"key": "new"})])
    lone.run(lambda controller: controller.metadata["key"].encode())
    assert lone.answers == [b"new"]


def passes(call):
    yield


@pytest.mark.parametrize(
    ("result", "inner", "encodings"),
    [([1], passes, 1), ([1], Outcomes(), 2), (1, Outcomes(), 1)],
)
def test_a_result_is_encoded_again_only_after_a_read_that_could_change_it(
    world, result, inner, encodings
):
    lone = LoneTable(world, interceptors=[passes, passes, inner])
    encoded = []
    lone.entry.encode = lambda value, content_type: encoded.append(value) or b"reply"
    controllers = []
    lone.run(lambda controller: controllers.append(controller) or result)
    assert (len(encoded), lone.answers, call_of(controllers[0]).encoded_reply) == (
        encodings,
        [b"reply"],
        None,
    )


def test_a_generator_that_yields_after_an_abort_is_closed_and_sends_nothing(world):
    def responses():
        with contextlib.suppress(RpcError):
            call.controller.abort(StatusCode.ABORTED, "no")
        yield from (b"first", b"second")

    lone = LoneTable(world, streams=RESPONSE_STREAM, interceptors=[passes])
    call = lone.admit(streams=RESPONSE_STREAM)
    generator = responses()
    lone.run(lambda controller: generator, call)
    call.stream.send.assert_not_called()
    assert (list(generator), lone.answers[0].code, call.seen) == ([], StatusCode.ABORTED, None)


@pytest.mark.parametrize(("last", "failed"), [(None, False), (b"long", True)])
def test_a_non_blocking_stream_ends_with_none_or_an_unsendable_message(world, caplog, last, failed):
    call = LoneTable(world, streams=RESPONSE_STREAM).admit(streams=RESPONSE_STREAM)
    call.stream._check_length_.side_effect = [None, RpcError(StatusCode.INTERNAL, "too long")]
    start_non_blocking(lambda send: (send(b"a"), send(last)), call.new_controller(), bytes.upper)
    call.stream.send.assert_called_once_with(b"A")
    assert (call.ended, call.failed, "too long" in caplog.text) == (True, failed, failed)


def test_an_interceptor_sees_a_deferred_reply_that_the_handler_itself_sends(world):
    lone = LoneTable(world, interceptors=[seen := Outcomes()])
    lone.run(lambda controller: controller.defer().reply(b"early"))
    assert seen == lone.answers == [b"early"]
