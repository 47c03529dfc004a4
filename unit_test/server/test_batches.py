"""How calls are collected into batches. `contract/test_batches.py` has the rules of each call."""

import asyncio
import functools
import threading
from collections.abc import Iterator, Sequence
from typing import Protocol

import pytest

import libevrpc
from libevrpc import RpcClient, RpcError, StatusCode, UsageError, batched, testing
from unit_test.support.rpc import ECHO, echo_pb2, request

pytestmark = pytest.mark.virtual
RUN_S = 1.0


def model(kind, **options):
    """Return a service whose batches take `RUN_S`, and the list of those that it has begun."""

    class Plain:
        @batched(**options)
        def run(self, item):
            batches.append(item)
            threading.Event().wait(RUN_S)
            return item

        def other(self):
            batches.append("other")

    class Awaited:
        @batched(**options)
        async def run(self, item):
            batches.append(item)
            try:
                await asyncio.sleep(RUN_S)
            except asyncio.CancelledError:
                batches.append("cancelled")
                raise
            return item

    batches = []
    made = {"plain": Plain, "async": Awaited}[kind]
    return type("Model", (made,), {})(), batches


@pytest.fixture(params=["plain", "async"])
def kind(request):
    return request.param


def send(world, served, items, **options):
    futures = [
        served.client.future("Model.run", each, **{"timeout_s": 60} | options) for each in items
    ]
    world.settle()
    return futures


def results(futures):
    return [each.result() for each in futures]


@pytest.mark.parametrize("workers", [1, 32])
def test_a_lone_call_does_not_wait_and_the_next_batches_take_what_has_queued(world, kind, workers):
    service, batches = model(kind, size_max=3)
    with testing.serve(service, workers=workers) as served:
        with world.takes(RUN_S):
            assert served.client.call("Model.run", 0) == 0
        with world.takes(3 * RUN_S):
            futures = send(world, served, [1]) + send(world, served, range(2, 7))
            assert results(futures) == [1, 2, 3, 4, 5, 6]
    assert batches == [[0], [1], [2, 3, 4], [5, 6]]


def test_a_batch_waits_for_wait_s_unless_it_is_full(world, kind):
    service, batches = model(kind, size_max=3, wait_s=0.5)
    with testing.serve(service) as served:
        with world.takes(0.5 + RUN_S):
            futures = send(world, served, [1])
            world.advance(0.3)
            results(futures + send(world, served, [2]))
        with world.takes(0.1 + RUN_S):
            futures = send(world, served, [3])
            world.advance(0.1)
            results(futures + send(world, served, [4, 5]))
    assert batches == [[1, 2], [3, 4, 5]]


def test_keys_take_turns_and_a_bad_key_fails_only_its_call(world, kind):
    service, batches = model(kind, size_max=2, key=len)
    rest = [["c", "e"], ["dd"]] if kind == "plain" else [["dd"], ["c", "e"]]
    with testing.serve(service) as served:
        futures = send(world, served, ["first"]) + send(
            world, served, ["a", "b", "c", 7, "dd", "e"]
        )
        assert "TypeError" in futures.pop(4).exception().text
        assert results(futures) == ["first", "a", "b", "c", "dd", "e"]
    assert batches == [["first"], ["a", "b"], *rest]


def test_the_item_of_an_ended_call_does_not_run_and_gives_back_its_place(world, kind):
    service, batches = model(kind, key=len)
    with testing.serve(service, concurrency_max="5") as served:
        kept = send(world, served, ["first"]) + send(world, served, ["a"])
        [early] = send(world, served, ["b"], timeout_s=0.5)
        [late] = send(world, served, ["cc"], timeout_s=1.5)  # It has begun when it expires.
        send(world, served, ["d"])[0].cancel()
        assert results(kept) == ["first", "a"]
        assert {early.exception().code, late.exception().code} == {StatusCode.DEADLINE_EXCEEDED}
        world.settle()
        assert batches == [["first"], ["a"]]
        assert results(send(world, served, "vwxyz")) == list("vwxyz")


def test_an_async_batch_is_cancelled_with_its_last_call(world):
    service, batches = model("async")
    with testing.serve(service) as served:
        send(world, served, [0])
        futures = send(world, served, [1, 2])
        world.advance(1.5 * RUN_S)
        for each, last in zip(futures, ([1, 2], "cancelled"), strict=True):
            each.cancel()
            world.settle()
            assert batches[-1] == last
        assert results(send(world, served, [3])) == [3]


def test_each_call_of_a_failed_batch_logs_only_its_own_traceback(world, caplog, kind):
    def plain(self, item):
        raise RuntimeError("out of memory")

    async def awaited(self, item):
        plain(self, item)

    run = batched(size_max=5, wait_s=RUN_S)(plain if kind == "plain" else awaited)
    with testing.serve(type("Model", (), {"run": run})()) as served:
        assert all(each.exception() for each in send(world, served, range(5)))
    texts = [each.exc_text for each in caplog.records]
    assert texts == [texts[0]] * 5
    assert ("in plain" in texts[0], "StopIteration" in texts[0]) == (True, False)


@pytest.mark.parametrize(("drain_s", "lines"), [(RUN_S / 2, 1), (2 * RUN_S, 0), (0.0, 0)])
def test_a_stop_logs_how_many_calls_have_outlasted_its_drain(world, caplog, drain_s, lines):
    with testing.serve(model("plain")[0]) as served:
        send(world, served, [1])
        served.server.stop(drain_s)
    assert caplog.text.count(f"cuts off calls after drain_s = {drain_s:g} calls=1") == lines


def test_other_methods_get_the_only_worker_between_batches(world):
    service, batches = model("plain", size_max=1)
    with testing.serve(service, workers=1) as served:
        futures = send(world, served, [1, 2, 3])
        served.client.call("Model.other")
        results(futures)
    assert batches == [[1], "other", [2], [3]]


def test_calls_beyond_a_full_batch_stay_in_the_queue_from_which_they_can_move(world):
    service, _ = model("plain", size_max=2, key=len)
    with testing.serve(service) as served:
        futures = send(world, served, "a") + send(world, served, "bcdefg")
        world.advance(1.5 * RUN_S)
        assert served.server.statistics().waiting == 4
        results(futures)


def test_the_queue_of_the_workers_limits_the_calls_that_wait(world):
    service, _ = model("plain")
    with (
        testing.serve(service, queue_max=3) as served,
        RpcClient(served.address, retries_max=0) as client,
    ):
        futures = send(world, served, [0]) + send(world, served, [1, 2, 3])
        assert served.server.statistics().waiting == 3
        assert client.future("Model.run", 4).exception().code is StatusCode.RESOURCE_EXHAUSTED
        assert results(futures) == [0, 1, 2, 3]


def test_a_stop_finishes_the_queued_batches_and_waits_for_no_further_call(world, kind):
    service, _ = model(kind, size_max=2, wait_s=50)
    with testing.serve(service) as served:
        futures = send(world, served, range(5))
        served.server.stop(4 * RUN_S)
        assert results(futures) == [0, 1, 2, 3, 4]


# -- what callers see -------------------------------------------------------------------------


@libevrpc.service
class Lengths(Protocol):
    def length(self, text: str) -> int: ...


class Counter(Lengths):
    @batched()
    def length(self, texts: list[str]) -> Sequence[int | ValueError]:
        return [len(each) or ValueError("empty") for each in texts]


class Plain:
    @batched()
    async def halves(self, number: list[int]) -> list[float | ValueError | None]:
        return [each / 2 for each in number]


def test_callers_and_the_program_see_a_method_for_one_item():
    echo = batched()(lambda requests: [echo_pb2.EchoResponse(response=e.request) for e in requests])
    with testing.serve(Counter(), Plain(), ({"Echo": echo}, ECHO)) as served:
        assert served.client.proxy(Lengths).length(text="four") == Counter().length("four") == 4
        assert served.client.call("Plain.halves", number=3) == 1.5
        assert served.client.stub(ECHO).Echo(request("hi")).response == "hi"
        with pytest.raises(RpcError, match=r"halves\(number: int\) -> .*float.*: too many"):
            served.client.call("Plain.halves", 1, 2)
    assert asyncio.run(Plain().halves(3)) == 1.5
    with pytest.raises(ValueError, match="empty"):
        Counter().length("")


def logged(function):
    return functools.wraps(function)(lambda *given: function(*given))


def not_lists(self, text: str) -> int: ...
def streams(self, text: list[str]) -> list[Iterator[str]]: ...


@pytest.mark.parametrize(
    ("make", "words"),
    [
        (lambda: batched(lambda self, items: items), "with parentheses"),
        (lambda: batched(size_max=0), "size_max = 0"),
        (lambda: batched(wait_s=float("nan")), "wait_s = nan"),
        (lambda: batched(key="length"), "pass a function"),
        (lambda: batched()(lambda self, a, b: a), "takes one list"),
        (lambda: batched()(lambda items, controller: items), "takes one list"),
        (lambda: batched()(lambda self: []), "takes one list"),
        (lambda: batched()(lambda self, items: (yield)), "cannot be a generator"),
        (lambda: batched()(staticmethod(len)), "@staticmethod above"),
        (lambda: logged(batched()(lambda self, items: items)), "above its other decorators"),
        (lambda: libevrpc.inline(batched()(lambda self, items: items)), "cannot be inline"),
        (lambda: batched()(not_lists), r"write list\[str\] for str"),
    ],
)
def test_a_mistake_is_refused_before_the_start(make, words):
    with pytest.raises(UsageError, match=words):
        testing.serve(type("Model", (), {"run": make()})())


def test_a_typed_stream_cannot_be_batched():
    with pytest.raises(UsageError, match="it is batched"):
        testing.serve(libevrpc.service(type("Model", (), {"run": batched()(streams)}))())
