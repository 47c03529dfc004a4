"""A handler's result or failure reaches its caller and the counters alike on every way."""

import asyncio
import contextlib
import queue
import threading

import pytest

from libevrpc import Errno, RpcError, RpcServer, StatusCode
from unit_test.contract.ways import (
    MESSAGES,
    OFF_THE_LOOP,
    PROTOCOLS,
    WITH_CONTROLLER,
    WITH_STATUS,
    WITH_STREAMS,
    WORKERS,
    Handlers,
    Site,
    Way,
    echo,
    over,
    response,
    user,
)
from unit_test.support.rpc import WAIT_S, UnprintableError, request, wait_until

pytestmark = pytest.mark.live


def raising(error):
    def behaviour(text, controller):
        raise error.with_traceback(None)

    return behaviour


@over()
def test_a_result_arrives_whole_and_counts_once(way, setup_name):
    way.behave(lambda text, _: text.upper())
    way.site.intercepted.clear()
    with way.site.counting(calls=2):
        for text in ("gr\u00fcn\n", "long" * 30_000):
            assert way.call(text) == text.upper()
    assert way.site.intercepted.count("server") == (2 if setup_name == "interceptor" else 0)


@over()
def test_an_error_keeps_its_status_and_is_not_repeated(way):
    for code in (StatusCode.NOT_FOUND, StatusCode.RESOURCE_EXHAUSTED, StatusCode.UNAVAILABLE):
        way.behave(raising(RpcError(code, "as asked")))
        with way.site.counting(calls=1, failed=1):
            way.fails(code, "as asked")


class HalfMadeError(RpcError):
    def __init__(self):
        """Leave out the attributes of an RpcError."""


@over(elsewhere=["Worker"])
def test_no_exception_of_a_handler_stops_the_server(way):
    unknown = ValueError, SystemExit, KeyboardInterrupt, asyncio.CancelledError, UnprintableError
    errors = [(kind(), StatusCode.UNKNOWN) for kind in unknown]
    errors += [(RpcError(5, "a number"), StatusCode.NOT_FOUND)]
    errors += [(RpcError(None, "no code"), StatusCode.UNKNOWN)]
    errors += [(RpcError(StatusCode.ABORTED, "no mapping", details=[1]), StatusCode.INTERNAL)]
    errors += [(HalfMadeError(), StatusCode.INTERNAL)] * WORKERS
    way.behave(echo)
    with way.site.counting(calls=len(errors) + 1, failed=len(errors)):
        for error, code in errors:
            way.site.behaviour = raising(error)
            way.fails(code)
        way.site.behaviour = echo
        assert way.call() == "hi"


@over()
def test_a_result_that_cannot_be_sent_fails_its_call(way, setup_name, caplog):
    way.behave(lambda *_: object())
    way.site.intercepted_errors.clear()
    with way.site.counting(calls=1, failed=1):
        way.fails(StatusCode.INTERNAL)
    assert caplog.text.count("reply cannot be sent") == 1
    if setup_name == "interceptor":
        wait_until(lambda: ("server", Errno.BAD_RESPONSE) in way.site.intercepted_errors)


@over(handlers=WITH_CONTROLLER, elsewhere=["Worker"])
def test_a_status_may_be_a_number_or_one_of_grpcio(way):
    grpc = pytest.importorskip("grpc")  # It has no wheel for free-threaded Python.
    codes = {2: "UNKNOWN", 5: "NOT_FOUND", 99: "UNKNOWN", grpc.StatusCode.ABORTED: "ABORTED"}
    for given, name in codes.items():
        way.behave(lambda text, context, given=given: context.set_code(given) or text)
        way.fails(StatusCode[name])
    way.behave(lambda text, context: context.set_code(0) or text)
    assert way.call() == "hi"


@over(handlers=WITH_CONTROLLER)
def test_callbacks_run_after_a_result_a_failure_and_the_handlers_own_cancel(way):
    ended = queue.SimpleQueue()

    @way.behave
    def _(text, context):
        context.add_callback(lambda: ended.put((text, context.done())))
        if text == "fail":
            context.set_code(StatusCode.NOT_FOUND)
        if text == "cancel":
            context.cancel()
        return text

    assert way.call() == "hi"
    way.fails(StatusCode.NOT_FOUND, text="fail")
    way.fails(StatusCode.CANCELLED, "cancelled by the server", text="cancel")
    found = {ended.get(timeout=WAIT_S) for _ in range(3)}
    assert found == {("hi", True), ("fail", True), ("cancel", True)}


@over(handlers=WITH_CONTROLLER)
def test_a_caught_abort_still_fails_the_call(way):
    @way.behave
    def _(text, context):
        with contextlib.suppress(RpcError):
            context.abort(StatusCode.PERMISSION_DENIED, "no ticket")
        if text == "raise":
            raise ValueError
        if text == "reset":
            context.set_code(StatusCode.OK)
        return "private"

    with way.site.counting(calls=3, failed=3):
        for text in ("return", "raise", "reset"):
            way.fails(StatusCode.PERMISSION_DENIED, "no ticket", text=text)
    if "Stream" in way.handler:
        with pytest.raises(RpcError, match="no ticket"):
            next(way.start())


@over(handlers=["Inline", "Worker", "Async"])
def test_an_abort_from_another_thread_fails_a_deferred_call(way):
    def abort(controller):
        with contextlib.suppress(RpcError):
            controller.abort(StatusCode.PERMISSION_DENIED, "no ticket")

    @way.behave
    def _(text, controller):
        controller.defer()
        threading.Timer(0.01, abort, [controller]).start()

    with way.site.counting(calls=1, failed=1):
        way.fails(StatusCode.PERMISSION_DENIED, "no ticket")


@over(elsewhere=["BareInline", "Worker"])
def test_no_context_variable_reaches_the_next_call(way):
    @way.behave
    def _(text, controller):
        before = user.get()
        user.set(text)
        return f"{before} {user.get()}"

    assert {way.call("admin") for _ in range(2 * WORKERS)} == {"nobody admin"}


@over(WITH_STREAMS, WITH_CONTROLLER)
def test_metadata_belongs_to_one_call(way):
    way.behave(lambda _, controller: controller.metadata.get("tenant", "none"))
    answer = way.method(request("hi"), metadata={"tenant": "blue"})
    assert (list(answer).pop() if "Stream" in way.handler else answer).response == "blue"
    assert way.call() == "none"


@over(WITH_STATUS, OFF_THE_LOOP)
def test_a_call_ends_at_its_deadline_and_its_late_result_is_dropped(way):
    def added(*names):
        return sum(way.site.counters()[name] - before[name] for name in names)

    @way.behave
    def _(text, controller):  # the server may read the request after the client has given up
        wait_until(lambda: text == "next" or added("expired", "cancelled"))
        return text

    before = way.site.counters()
    way.fails(StatusCode.DEADLINE_EXCEEDED, timeout_s=0.03)
    wait_until(lambda: not way.site.server.statistics().in_flight)
    assert way.call("next") == "next"
    # On a busy machine the request may not be sent in time, or be cancelled before it expires.
    wait_until(lambda: (added("calls") - 1, added("failed")) == (added("expired", "cancelled"), 0))


@over(WITH_STREAMS, ["Worker"])
def test_a_handler_is_work_until_it_returns_although_its_caller_has_left(way):
    def counts():
        found = way.site.server.statistics()
        return found.in_flight, found.unfinished

    @way.behave
    def _(text, controller):
        entered.set()
        release.wait(WAIT_S)
        return text

    entered, release = threading.Event(), threading.Event()
    wait_until(lambda: counts() == (0, 0))
    call = way.start()
    assert entered.wait(WAIT_S)
    assert counts() == (1, 1)
    call.cancel()
    wait_until(lambda: counts() == (0, 1), WAIT_S / 2)
    release.set()
    wait_until(lambda: counts() == (0, 0))


@over(WITH_STREAMS, WITH_CONTROLLER[1:])
def test_a_cancel_reaches_the_handler_and_counts_once(way):
    seen = queue.SimpleQueue()

    @way.behave
    def _(text, controller):
        seen.put("entered")
        seen.put(controller.wait_cancelled(WAIT_S))
        return text

    with way.site.counting(calls=1, cancelled=1):
        call = way.start()
        assert seen.get(timeout=WAIT_S) == "entered"
        assert call.cancel()
        assert seen.get(timeout=2 * WAIT_S) is True


@over(handlers=["Worker"])
def test_an_unknown_method_is_refused(way):
    way.site.server.remove_service("contract.Messages")
    way.site.server.remove_service("Values")
    try:
        with way.site.counting(refused=1):
            way.fails(
                StatusCode.UNIMPLEMENTED, "Values" if way.protocol == "tinyrpc" else "Messages"
            )
    finally:
        way.site.add_services()


@over(WITH_STREAMS, ["Worker", "AsyncStream"])
def test_a_call_goes_elsewhere_if_its_server_lacks_the_method(way):
    class Older:
        def other(self): ...

    older = RpcServer("127.0.0.1:0", tls_cert_file=way.site.server.settings.tls_cert_file)
    older.add_object(Older(), "Values")
    with older, way.site.counting(calls=1):
        target = f"list://{older.address},{way.site.address}"
        with way.site.new_client(way.protocol, target, balancer="round_robin") as client:
            call = client.stream if "Stream" in way.handler else client.call
            assert "".join(call(f"Values.{way.handler}", "hi")) == "hi"
        assert older.statistics().refused == 1


@pytest.mark.slow
@over(WITH_STREAMS, ["Worker", "Async"])
def test_a_one_way_call_outlives_its_connection(way):
    entered, seen = threading.Event(), queue.SimpleQueue()

    @way.behave
    def _(text, controller):
        gone = threading.Event()
        controller.on_disconnect("key", gone.set)
        entered.set()
        seen.put((gone.wait(WAIT_S), controller.cancelled))
        return text

    with way.site.new_client(way.protocol, timeout_s=0.05) as client:
        getattr(client.stub(MESSAGES), way.handler).oneway(request("hi"))
        assert entered.wait(WAIT_S)
    assert seen.get(timeout=WAIT_S) == (True, False)


@pytest.mark.slow
def test_a_stream_that_is_called_one_way_ends_with_its_connection(site):
    entered, seen = threading.Event(), queue.SimpleQueue()
    site.behaviour = lambda _, context: entered.set() or seen.put(context.wait_cancelled(WAIT_S))
    with site.new_client("grpc", timeout_s=0.05) as client:
        client.oneway("Values.Stream", "hi")
        assert entered.wait(WAIT_S)
    assert seen.get(timeout=2 * WAIT_S) is True


@pytest.mark.parametrize("protocol", WITH_STREAMS)
def test_an_async_handler_may_close_its_requests_and_still_reply(site, protocol):
    async def behaviour(requests, _):
        async with contextlib.aclosing(requests):
            first = await anext(requests)
        return f"{first.request} {await anext(requests, 'end')}"

    site.behaviour = behaviour
    upload = site.client(protocol).stub(MESSAGES).AsyncUpload
    assert upload([request("a"), request("b")]).response == "a end"


def test_the_calls_of_a_removed_service_do_not_reach_its_namesake(site):
    for name in ("Orders", "admin.Orders", "Other"):
        site.server.add_object(Handlers(echo), name)
    for name in ("Orders", "Other"):
        site.server.remove_service(name)
        with pytest.raises(RpcError, match="UNIMPLEMENTED"):
            site.client("prpc").call("Orders.Worker", "hi")
    site.server.remove_service("admin.Orders")


@over(handlers=("Inline", "Worker", "Async", "Stream"))
def test_a_long_message_arrives_whole_in_both_directions(way):
    text = "".join(f"{number:8}" * 2**9 for number in range(300))  # several fragments and frames
    assert way.call() == "hi"
    assert way.call(text) == text


@pytest.fixture(scope="module")
def committing_site(certificates):
    def transaction(call):
        yield
        if site.is_broken:
            raise RpcError(StatusCode.ABORTED, "the commit has failed")

    with Site("plain", certificates, interceptors=[transaction]) as site:
        yield site


@pytest.mark.parametrize("handler", ["Inline", "Worker", "Async", "Deferred"])
@pytest.mark.parametrize("protocol", WITH_STATUS)
def test_a_deferred_reply_waits_for_the_interceptors(committing_site, protocol, handler):
    way = Way(committing_site, protocol, handler)
    way.site.behaviour = lambda text, controller: text
    if handler != "Deferred":  # That one replies on another thread.
        way.site.behaviour = lambda text, controller: controller.defer().reply(response(text))
    way.site.is_broken = False
    assert way.call() == "hi"
    way.site.is_broken = True
    way.fails(StatusCode.ABORTED, "commit")


@pytest.mark.parametrize("handler", ["Worker", "Async"])
@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_a_held_reply_has_no_later_change_of_its_value(committing_site, protocol, handler):
    def reply_and_reuse(text, controller):
        value = [text] if protocol == "tinyrpc" else response(text)
        controller.defer().reply(value)
        value.clear() if protocol == "tinyrpc" else value.Clear()

    committing_site.behaviour, committing_site.is_broken = reply_and_reuse, False
    assert Way(committing_site, protocol, handler).call() in ("hi", ["hi"])
