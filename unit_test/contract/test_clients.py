"""Blocking calls, futures, coroutines, one-way calls and streams obey the same rules."""

import asyncio
import queue
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from libevrpc import ClientController, RpcError, StatusCode
from unit_test.contract.ways import MESSAGES, WITH_STREAMS, over, response, user
from unit_test.support.rpc import WAIT_S, request

pytestmark = pytest.mark.live

ANSWERED = (
    "call",
    "future",
    "stream",
    "broadcast",
    "async call",
    "async stream",
    "async broadcast",
)
ONE_WAY = ("oneway", "async oneway")
SERVICES = [(protocol, kind) for protocol in WITH_STREAMS for kind in ("stub", "object")]
SERVICES += [("mprpc", "stub"), ("tinyrpc", "object")]


class Caller:
    """Makes one call in one style, and returns its text."""

    def __init__(self, site, protocol, kind, style):
        self.site, self.protocol, self.kind, self.style = site, protocol, kind, style
        self.verb = style.removeprefix("async ")

    def __call__(self, **options):
        if self.verb != self.style:
            answer = asyncio.run(self._await(options))
        else:
            answer = self._begin(self.site.client(self.protocol), options)
        if self.verb == "future":
            answer = answer.result()
        elif self.verb in ("stream", "broadcast"):
            [answer] = answer.values() if self.verb == "broadcast" else answer
        return getattr(answer, "response", answer)

    async def _await(self, options):
        async with self.site.async_client(self.protocol) as client:
            begun = self._begin(client, options)
            return [each async for each in begun] if self.verb == "stream" else await begun

    def _begin(self, client, options):
        name = "Stream" if self.verb == "stream" else "Worker"
        if self.kind == "object":
            return getattr(client, self.verb)(f"Values.{name}", "hi", **options)
        method = getattr(client.stub(MESSAGES), name)
        return getattr(method, self.verb, method)(request("hi"), **options)


@pytest.fixture
def caller(request, site):
    site.arrived = threading.Event()
    return Caller(site, *request.param)


def in_styles(styles, services=SERVICES):
    combinations = [
        (protocol, kind, style)
        for protocol, kind in services
        for style in styles
        if protocol in WITH_STREAMS or "stream" not in style
    ]
    return pytest.mark.parametrize("caller", combinations, indirect=True, ids="-".join)


@pytest.mark.parametrize(("protocol", "kind"), SERVICES)
def test_a_call_beyond_the_limit_waits_for_a_place(site, protocol, kind):
    def call(text, **options):
        if kind == "object":
            return client.call("Values.Worker", text, **options)
        return client.stub(MESSAGES).Worker(request(text), **options).response

    def behaviour(text, controller):
        seen.put(text)
        release.wait(WAIT_S)
        return text

    site.behaviour, seen, release = behaviour, queue.SimpleQueue(), threading.Event()
    client = site.new_client(protocol, calls_per_connection_max=1)
    with client, ThreadPoolExecutor(2) as threads:
        first = threads.submit(call, "first")
        assert seen.get(timeout=WAIT_S) == "first"
        second = threads.submit(call, "second")
        with pytest.raises(RpcError, match="while waiting for a place"):
            call("late", timeout_s=0.05)
        assert seen.empty()
        release.set()
        assert (first.result(), second.result()) == ("first", "second")


@in_styles(ANSWERED + ONE_WAY)
def test_options_are_read_alike_and_never_reach_the_method(caller, site, setup_name):
    seen, carried = [], caller.protocol in WITH_STREAMS

    def behaviour(text, controller):
        seen.append((text, dict(controller.metadata), 500 < controller.time_remaining_s() < 601))
        site.arrived.set()
        return "answer"

    site.behaviour, site.intercepted, metadata = behaviour, [], {"a": "b"} if carried else {}
    options = {"timeout_s": 600, "idempotent": True, "key": "k"}
    options["controller"] = ClientController(metadata=metadata)
    if caller.kind == "object":
        options |= {"result": str, "content_type": 1}
        if caller.verb == "broadcast":
            del options["key"]  # It would be an argument.
    with site.counting(calls=1):
        assert caller(**options) == (None if caller.style in ONE_WAY else "answer")
        assert site.arrived.wait(WAIT_S)
    assert seen == [("hi", metadata, carried)]
    assert site.intercepted == (["client", "server"] if setup_name == "interceptor" else [])


@in_styles(ANSWERED, SERVICES[:4])
def test_an_error_has_status_text_and_details(caller, site):
    site.behaviour = lambda _, context: context.abort(StatusCode.NOT_FOUND, "gone", [("a", "b")])
    with site.counting(calls=1, failed=1), pytest.raises(RpcError) as caught:
        caller()
    error = caught.value
    assert (error.code, error.text, error.details["a"]) == (StatusCode.NOT_FOUND, "gone", "b")


@in_styles(ANSWERED + ONE_WAY)
def test_a_call_after_its_deadline_is_not_sent(caller, site):
    with site.counting(), pytest.raises(RpcError, match="DEADLINE_EXCEEDED"):
        caller(timeout_s=0)


@over(["prpc", "grpc", "tinyrpc", "mprpc"], ["Worker"])
def test_no_context_variable_reaches_the_next_callback(way):
    seen, added = queue.SimpleQueue(), threading.Semaphore(0)
    way.behave(lambda *_: str(added.acquire(timeout=WAIT_S)))
    for _ in range(2):
        way.start().add_done_callback(lambda _: (seen.put(user.get()), user.set("admin")))
        added.release()
        assert seen.get(timeout=WAIT_S) == "nobody"


def joined(requests, controller):
    return "".join(each.request for each in requests)


@over(WITH_STREAMS, ["Upload"])
@pytest.mark.parametrize("timeout_s", [0.05, 0])
def test_an_upload_ends_at_its_deadline_while_its_source_blocks(way, timeout_s):
    release, gave_up = threading.Event(), threading.Event()

    def source():
        yield request("a")
        release.wait(WAIT_S)
        gave_up.set()

    way.behave(joined)
    with pytest.raises(RpcError, match="DEADLINE_EXCEEDED"):
        way.method(source(), timeout_s=timeout_s)
    assert not gave_up.is_set()
    release.set()


@over(WITH_STREAMS, ["AsyncUpload"])
def test_an_upload_goes_on_after_a_read_has_timed_out(way):
    paused = threading.Event()

    @way.behave
    async def _(requests, controller):
        first = await anext(requests)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(anext(requests), 0.01)
        paused.set()
        return first.request + "".join([each.request async for each in requests])

    def source():
        yield request("a")
        paused.wait(WAIT_S)
        yield request("b")

    assert way.method(source()).response == "ab"


@over(WITH_STREAMS, ["Upload"])
@pytest.mark.parametrize("cause", ["source fails", "early reply"])
def test_an_upload_that_is_cut_short_does_not_look_complete(way, cause, setup_name):
    if (cause, setup_name) == ("early reply", "interceptor"):
        pytest.skip("interceptors hold a deferred reply until the handler has returned")
    seen, begun, ended = queue.SimpleQueue(), threading.Event(), threading.Event()

    @way.behave
    def _(requests, controller):
        next(requests)
        begun.set()
        if cause == "early reply":
            controller.defer().reply(response("enough"))
        try:
            seen.put(list(requests))
        except RpcError as error:
            seen.put(error)
        ended.set()

    def source():
        yield request("a")
        (ended if cause == "early reply" else begun).wait(WAIT_S)
        if cause == "source fails":
            raise OSError("disk")

    if cause == "early reply":
        assert way.method(source()).response == "enough"
    else:
        with pytest.raises(OSError, match="disk"):
            way.method(source())
    assert isinstance(seen.get(timeout=WAIT_S), RpcError)
