"""Calls that share a batch keep their own outcomes, over each protocol and with each setup."""

import asyncio
import json
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import libevrpc
from libevrpc import RpcError, StatusCode, UsageError
from unit_test.contract.ways import user
from unit_test.support.rpc import WAIT_S, wait_until

pytestmark = pytest.mark.live
release = threading.Event()
keyed = []
batches = []


class EmptyError(Exception):
    pass


def run(texts):
    batches.append((texts, user.get()))
    user.set("an earlier batch")
    with pytest.raises(UsageError):
        libevrpc.current_controller()
    if texts == ["hold"]:
        release.wait(WAIT_S)
    if "poison" in texts:
        raise RpcError(StatusCode.OUT_OF_RANGE, "poison")
    if "private" in texts:
        raise ValueError(texts)
    if "short" in texts:
        return texts[1:]
    return [7 if each == "number" else each.upper() or EmptyError() for each in texts]


def key_of(text):
    user.set("a caller")  # The key runs in the context of its call.
    keyed.append(text)


@libevrpc.service(errors=[EmptyError])
class Model:
    @libevrpc.batched(key=key_of, idempotent=True)
    def plain(self, text: list[str]) -> list[str | EmptyError]:
        return run(text)

    @libevrpc.batched(key=key_of, idempotent=True)
    async def awaited(self, text: list[str]) -> list[str | EmptyError]:
        return await asyncio.to_thread(run, text)

    @libevrpc.batched()
    def once(self, text: list[str]) -> list[str]:
        return run(text)

    def own(self, text: str) -> str:
        return self.plain(text)

    async def own_awaited(self, text: str) -> str:
        return await self.awaited(text)


@libevrpc.service
class Pairs:
    @libevrpc.batched(size_max=2, wait_s=60, key=key_of)
    def run(self, text: list[str]) -> list[str]:
        return run(text)

    def own(self, text: str) -> str:
        return self.run(text)

    def quick(self, text: str) -> str:
        return text and self.run(text)

    @libevrpc.inline
    def inline(self, text: str) -> str:
        return self.run(text)


@pytest.fixture(scope="module", autouse=True)
def _service(shared_site):
    shared_site.server.add_object(Model())
    shared_site.server.add_object(Pairs())


def call(site, protocol, method, text):
    """Return the result or the name of the status."""
    if protocol.startswith("http"):
        answer = json.loads(
            site.exchange(protocol, f"/Model/{method}", json.dumps([text]).encode())
        )
        return answer["error"]["code"] if isinstance(answer, dict) else answer
    try:
        return site.client(protocol).call(f"Model.{method}", text)
    except RpcError as error:
        return error.code.name


def in_one_batch(site, protocol, method, texts):
    """Make the calls in their order while another batch runs, and return their outcomes."""
    release.clear()
    batches.clear()
    keyed.clear()
    site.client(protocol if "http" not in protocol else "prpc")  # before several threads need it

    def queue(text):
        # The counter of calls would not do: a later call may overtake one that is only counted.
        # An async call has joined once it has its key. A plain one gets its key after the queue.
        before = site.server.statistics().waiting
        future = callers.submit(call, site, protocol, method, text)
        wait_until(
            lambda: future.done() or text in keyed or site.server.statistics().waiting > before
        )
        return future

    with ThreadPoolExecutor(len(texts) + 1) as callers:
        callers.submit(call, site, protocol, method, "hold")
        wait_until(lambda: batches)
        futures = [queue(text) for text in texts]
        release.set()
        return [each.result() for each in futures]


@pytest.mark.parametrize("method", ["plain", "awaited"])
@pytest.mark.parametrize("protocol", ["prpc", "grpc", "http", "http2"])
def test_each_call_has_its_own_outcome_and_context(site, protocol, method):
    site.intercepted.clear()
    outcomes = in_one_batch(site, protocol, method, ["a", "", 5, "number", "b"])
    assert outcomes == ["A", "FAILED_PRECONDITION", "INVALID_ARGUMENT", "INTERNAL", "B"]
    assert batches == [(["hold"], "nobody"), (["a", "", "number", "b"], "nobody")]
    assert site.intercepted.count("server") in (0, 5)


@pytest.mark.parametrize("method", ["plain", "awaited"])
def test_an_item_that_fails_an_idempotent_handler_fails_no_other_call(site, method):
    assert in_one_batch(site, "prpc", method, ["a", "poison", "b"]) == ["A", "OUT_OF_RANGE", "B"]
    assert [texts for texts, _ in batches[1:]] == [["a", "poison", "b"], ["a"], ["poison"], ["b"]]


def test_any_other_handler_runs_no_item_twice(site):
    assert in_one_batch(site, "prpc", "once", ["a", "poison"]) == ["UNKNOWN"] * 2
    assert [texts for texts, _ in batches] == [["hold"], ["a", "poison"]]


@pytest.mark.parametrize("method", ["plain", "awaited"])
def test_too_few_results_reach_no_caller(site, method):
    assert in_one_batch(site, "prpc", method, ["short", "a"]) == ["UNKNOWN"] * 2
    assert call(site, "tinyrpc", method, "a") == "A"


@pytest.mark.parametrize("method", ["own", "own_awaited"])
@pytest.mark.parametrize("protocol", ["prpc", "grpc", "http", "http2"])
def test_own_calls_keep_their_outcomes_and_contexts(site, protocol, method):
    assert in_one_batch(site, protocol, method, ["a", "", "b"]) == ["A", "FAILED_PRECONDITION", "B"]
    assert {name for _, name in batches} == {"nobody"}


def error_or_result(site, protocol, method, text):
    """Return all that the caller of a method of `Pairs` receives."""
    if protocol.startswith("http"):
        return site.exchange(protocol, f"/Pairs/{method}", json.dumps([text]).encode()).decode()
    try:
        return site.client(protocol).call(f"Pairs.{method}", text)
    except RpcError as error:
        return f"{error.code.name} {error.text} {error.details}"


@pytest.mark.parametrize("method", ["run", "own"])
@pytest.mark.parametrize("protocol", ["prpc", "grpc", "http", "http2"])
def test_a_failed_batch_shows_no_caller_the_item_of_another(site, protocol, method):
    first = site.client("prpc").future("Pairs.run", "private")
    seen = error_or_result(site, protocol, method, "a")
    assert ("UNKNOWN" in seen, "ValueError" in seen, "private" in seen) == (True, False, False)
    assert first.exception(WAIT_S).code is StatusCode.UNKNOWN


@pytest.mark.parametrize("method", ["inline", "quick"])
@pytest.mark.parametrize("protocol", ["prpc", "grpc"])
def test_a_handler_on_a_loop_shares_a_batch_with_a_call_of_its_connection(site, protocol, method):
    keyed.clear()
    client = site.client(protocol)
    for _ in range(20):  # These calls make the handler count as quick.
        client.call("Pairs.quick", "")
    first = client.future("Pairs.run", "a")
    wait_until(lambda: keyed)
    assert (client.call(f"Pairs.{method}", "b"), first.result(WAIT_S)) == ("B", "A")
    assert batches[-1][0] == ["a", "b"]
