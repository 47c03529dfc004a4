"""The calls that a handler makes follow its caller's deadline and cancellation while it waits."""

import contextlib
import contextvars
import queue
import threading

import pytest

import libevrpc
from libevrpc import RpcError, StatusCode
from unit_test.contract.ways import (
    HANDLERS,
    MESSAGES,
    OFF_THE_LOOP,
    WITH_CONTROLLER,
    WITH_STATUS,
    WITH_STREAMS,
    over,
    response,
    user,
)
from unit_test.support.rpc import WAIT_S, request, timeouts_until

pytestmark = pytest.mark.live

OWN_S = 900


@pytest.fixture
def nested(backend):
    """Give an object whose `start` makes a call, and whose `inherited` judges its deadline."""

    class Nested(queue.SimpleQueue):
        def start(self, *ignored):
            self.put(backend.client.future("Backend.left", timeout_s=OWN_S))
            return "started"

        def inherited(self):
            return self.get(timeout=WAIT_S).result() < OWN_S / 2

    return Nested()


@over(WITH_STATUS)
def test_the_deadline_is_inherited_except_in_a_detached_block(way, nested):
    @way.behave
    def _(text, controller):
        with libevrpc.detached():
            nested.start()
            copied = contextvars.copy_context()
        copied.run(nested.start)
        return nested.start()

    way.call()
    assert [nested.inherited() for _ in range(3)] == [False, False, True]


@over(WITH_STATUS, [each for each in HANDLERS if each != "Deferred"])
def test_a_copy_of_the_context_inherits_until_the_handler_returns(way, nested):
    copies = []

    @way.behave
    def _(text, controller):
        copies.append(contextvars.copy_context())
        thread = threading.Thread(target=copies[0].run, args=[nested.start])
        thread.start()
        thread.join()
        return text

    way.call()
    assert nested.inherited()
    copies[0].run(nested.start)
    assert not nested.inherited()


@over(WITH_STREAMS, ["Inline", "Worker", "Async"])
def test_a_deferred_call_passes_its_deadline_on_until_its_reply(way, nested):
    kept = queue.SimpleQueue()
    way.behave(lambda _, controller: kept.put((controller.defer(), contextvars.copy_context())))
    call = way.start()
    deferred, context = kept.get(timeout=WAIT_S)
    way.behave(lambda text, _: text)
    way.call()  # the first handler returns meanwhile
    context.run(nested.start)
    deferred.reply(response("late"))
    call.result()
    context.run(nested.start)
    assert (nested.inherited(), nested.inherited(), call.result().response) == (True, False, "late")


@over(WITH_STREAMS, ["BareInline", "BareWorker", "Inline", "Worker", "Async", "Deferred"])
def test_a_one_way_call_passes_no_deadline_on(way, nested):
    way.behave(nested.start)
    way.method.oneway(request("hi"))
    assert not nested.inherited()


@over(WITH_STATUS, ["Inline", "Worker", "Async"])
def test_no_deadline_is_inherited_after_an_early_answer(way, nested, setup_name):
    is_held = setup_name == "interceptor"  # Then the caller still waits.

    @way.behave
    def _(text, controller):
        controller.defer().fail(RpcError(StatusCode.ABORTED, "early"))
        nested.start()

    way.fails(StatusCode.ABORTED, "early")
    assert nested.inherited() == is_held
    way.behave(lambda text, controller: controller.defer().reply(response(text)) and nested.start())
    assert way.call() == "hi"
    assert nested.inherited() == is_held


@over(WITH_STREAMS, WITH_CONTROLLER[1:])
def test_a_cancel_hook_has_its_calls_variables_and_no_deadline(way, nested):
    entered, users = threading.Event(), []

    def hook():
        users.append(user.get())
        user.set("hook")
        nested.start()

    @way.behave
    def _(text, controller):
        user.set("admin")
        controller.on_cancel(hook)
        entered.set()
        controller.wait_cancelled(WAIT_S)
        controller.on_cancel(hook)  # runs at once, in the handler's thread
        return text

    call = way.start()
    assert entered.wait(WAIT_S)
    call.cancel()
    assert [nested.inherited(), nested.inherited()] == [False, False]
    assert users == ["admin", "admin"]


@over(["prpc"], ["Worker"])
def test_the_error_says_when_a_deadline_was_inherited(way, backend, nested):
    @way.behave
    def _(text, controller):
        nested.put(backend.client.future("Backend.left", timeout_s=-WAIT_S))
        controller.wait_cancelled(WAIT_S)
        return nested.start()

    for timeout_s in timeouts_until(nested.qsize):
        way.fails(StatusCode.DEADLINE_EXCEEDED, timeout_s=timeout_s)
    own, inherited = (nested.get(timeout=WAIT_S).exception() for _ in range(2))
    assert own.code is inherited.code is StatusCode.DEADLINE_EXCEEDED
    assert ("inherited" in own.text, "inherited" in inherited.text) == (False, True)


@over(WITH_STREAMS, OFF_THE_LOOP)
def test_a_cancel_ends_the_streams_of_the_handler(way, backend):
    seen = queue.SimpleQueue()

    @way.behave
    def _(text, controller):
        for _ in ("before the cancel", "after it"):
            try:
                for each in backend.client.stream("Backend.watch", timeout_s=3 * WAIT_S):
                    seen.put(each)
            except RpcError as error:
                seen.put(error.code)
        return text

    calls = backend.server.statistics().calls
    call = way.start()
    assert seen.get(timeout=WAIT_S) == "first"
    call.cancel()
    assert [seen.get(timeout=WAIT_S) for _ in range(2)] == [StatusCode.CANCELLED] * 2
    assert backend.closed.get(timeout=WAIT_S) == "watch"
    backend.client.call("Backend.left")  # it arrives after the second stream, if that was sent
    assert backend.server.statistics().calls == calls + 2


@over(WITH_STREAMS, ["Worker"])
def test_a_detached_stream_outlives_the_cancel(way, backend):
    seen = queue.SimpleQueue()

    @way.behave
    def _(text, controller):
        with libevrpc.detached():
            seen.put(backend.client.stream("Backend.watch"))
        seen.put(controller.wait_cancelled(WAIT_S))

    call = way.start()
    with seen.get(timeout=WAIT_S) as stream:
        assert next(stream) == "first"
        call.cancel()
        assert seen.get(timeout=WAIT_S)
        with pytest.raises(queue.Empty):
            backend.closed.get(timeout=0.05)
    assert backend.closed.get(timeout=WAIT_S) == "watch"


@over(["prpc"], ["Worker"])
@pytest.mark.parametrize("end", ["close", "reset", "upload"])
def test_a_caller_that_leaves_a_raw_stream_ends_the_streams_of_the_handler(way, backend, end):
    seen = queue.SimpleQueue()

    @way.behave
    def _(text, controller):
        raw = controller.accept_stream(response("welcome"))
        with backend.client.stream("Backend.watch", timeout_s=3 * WAIT_S) as watch:
            raw.send(next(watch).encode())
            if end == "upload":  # its end is no cancel: the handler may still pass it on
                seen.put((list(raw), next(backend.client.stream("Backend.watch"))))
            else:
                with pytest.raises(RpcError) as caught:
                    next(watch)
                seen.put(caught.value.code)

    client = way.site.client("prpc")
    with contextlib.suppress(KeyError), client.open_stream(way.method, request("hi")) as raw:
        assert raw.receive(WAIT_S) == b"first"
        if end != "close":
            raw.send(b"data")
        if end == "reset":
            raise KeyError
    expected = ([b"data"], "first") if end == "upload" else StatusCode.CANCELLED
    assert seen.get(timeout=WAIT_S) == expected
    for _ in range(2 if end == "upload" else 1):
        assert backend.closed.get(timeout=WAIT_S) == "watch"


@over(["prpc"], ["Worker"])
def test_an_orderly_close_of_a_raw_stream_cancels_no_upload_of_the_handler(way):
    seen, client = queue.SimpleQueue(), way.site.client("prpc")

    @way.behave
    def _(given, controller):
        if given != "hi":
            return " ".join(each.request for each in given)
        assert not list(controller.accept_stream(response("welcome")))
        seen.put(client.stub(MESSAGES).Upload([request("audit")]).response)
        return None

    client.open_stream(way.method, request("hi")).close()
    assert seen.get(timeout=WAIT_S) == "audit"


def error_of(way, **options):
    with pytest.raises(RpcError) as caught:
        way.call(**options)
    return caught.value


@over(WITH_STATUS, OFF_THE_LOOP)
def test_an_error_names_the_nested_call_that_has_failed(way, backend):
    way.behave(lambda *_: backend.client.call("Backend.missing"))
    error = error_of(way)
    assert error.code is StatusCode.INTERNAL
    assert (error.origin, "has no method" in error.text) == ("Backend.missing", True)
    assert not [key for key in error.details if "origin" in key]
    way.behave(lambda *_: 1 / 0)
    assert error_of(way).origin == ""
