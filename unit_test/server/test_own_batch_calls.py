"""A handler's own calls of a batched method join its batches."""

import asyncio
import contextlib
import contextvars
import copy
import functools
import gc
import inspect
import threading
import weakref

import pytest

import libevrpc
from libevrpc import StatusCode, batched, testing

pytestmark = pytest.mark.virtual
RUN_S = 1.0
user = contextvars.ContextVar("user", default="nobody")


def pause(seconds=RUN_S):
    threading.Event().wait(seconds)


def model(kind, **options):
    """Return a service with one input buffer, so that batches that overlap give wrong results."""

    class Base:
        def __init__(self):
            self.batches = []
            self.buffer = []

        def _load(self, items):
            self.batches.append(items)
            self.buffer = items

        def _doubled(self):
            return [2 * each for each in self.buffer]

        def stream(self, item):
            yield self.own(item)

    class Plain(Base):
        @batched(**options)
        def run(self, item):
            self._load(item)
            pause()
            return self._doubled()

        def own(self, item):
            return self.run(item)

        async def awaiting(self, item):
            return await asyncio.to_thread(self.run, item)

        async def blocking(self, item):
            return self.run(item)

        @libevrpc.inline
        def inline(self, item):
            return self.run(item)

    class Awaited(Base):
        @batched(**options)
        async def run(self, item):
            self._load(item)
            await asyncio.sleep(RUN_S)
            return self._doubled()

        def own(self, item):
            return asyncio.run(self.run(item))

        async def awaiting(self, item):
            return await self.run(item)

    return type("Model", ({"plain": Plain, "async": Awaited}[kind],), {})()


@pytest.fixture(params=["plain", "async"])
def kind(request):
    return request.param


def send(world, served, method, items, **options):
    """Start one call after the other."""
    futures = []
    for each in items:
        futures.append(served.client.future(method, each, **{"timeout_s": 60} | options))
        world.advance(0.01)
    return futures


def results(futures):
    return [each.result() for each in futures]


class Other:
    async def wait(self, seconds):
        await asyncio.sleep(seconds)


@contextlib.contextmanager
def serve_busy(world, *services, **settings):
    """Serve with an unrelated call in flight, so that a handler's first own call waits."""
    with testing.serve(*services, Other(), **settings) as served:
        [other] = send(world, served, "Other.wait", [1000], timeout_s=2000)
        yield served
        other.cancel()


@pytest.mark.parametrize("method", ["own", "awaiting"])
def test_own_calls_and_the_calls_of_clients_share_batches(world, kind, method):
    service = model(kind, size_max=3)
    with testing.serve(service) as served:
        futures = send(world, served, f"Model.{method}", [1, 2])
        futures += send(world, served, "Model.run", [3])
        futures += send(world, served, f"Model.{method}", [4, 5])
        assert results(futures) == [2, 4, 6, 8, 10]
    assert service.batches == [[1], [2, 3, 4], [5]]


@pytest.mark.slow
@pytest.mark.parametrize("workers", [1, 2])
@pytest.mark.parametrize("wait_s", [0.0, 0.5])
def test_all_workers_may_wait_for_batches(world, kind, workers, wait_s):
    with testing.serve(model(kind, size_max=2, wait_s=wait_s), workers=workers) as served:
        futures = []
        for method in ("own", "own", "run", "own", "run", "run"):
            futures += send(world, served, f"Model.{method}", [1, 2])
        assert results(futures) == [2, 4] * 6


def test_the_only_worker_adds_the_calls_of_clients_to_its_own(world, kind):
    service = model(kind, size_max=2, wait_s=50)
    with testing.serve(service, workers=1) as served, world.takes(0.01 + RUN_S):
        results(send(world, served, "Model.own", [1]) + send(world, served, "Model.run", [2]))
    assert service.batches == [[1, 2]]


def test_neither_kind_of_call_passes_the_other(world, kind):
    service = model(kind, size_max=1)
    with testing.serve(service) as served:
        futures = []
        for item, method in enumerate(["own", "own", "run", "own", "run", "own"]):
            futures += send(world, served, f"Model.{method}", [item])
        results(futures)
    assert service.batches == [[each] for each in range(6)]


def test_key_and_wait_s_apply_and_an_item_without_a_key_runs_alone(world, kind):
    service = model(kind, key=len, wait_s=0.5)
    with serve_busy(world, service) as served:
        futures = send(world, served, "Model.own", ["a", "bb", 7, "c", 7])
        assert results(futures) == ["aa", "bbbb", 14, "cc", 14]
    assert service.batches == [["a", "c"], ["bb"], [7], [7]]


@pytest.mark.parametrize("method", ["own", "awaiting"])
def test_a_key_may_read_metadata_that_only_some_callers_send(world, kind, method):
    service = model(kind, key=lambda _: libevrpc.current_controller().metadata["tenant"])
    with testing.serve(service) as served:
        futures = []
        for item, tenant in enumerate(["", "a", "", "b", "a", ""]):
            controller = libevrpc.ClientController(metadata={"tenant": tenant} if tenant else {})
            futures += send(world, served, f"Model.{method}", [item], controller=controller)
        assert "KeyError" in send(world, served, "Model.run", [9])[0].exception().text
        assert results(futures) == [0, 2, 4, 6, 8, 10]
    assert service.batches == [[0], [1, 4], [2], [3], [5]]


class Loops:
    def __init__(self, service):
        self._service = service

    def own(self, items):
        return [self._service.own(each) for each in items]

    async def awaiting(self, items):
        return [await self._service.awaiting(each) for each in items]

    async def gathering(self, items):
        return await asyncio.gather(*map(self._service.awaiting, items))

    @batched()
    def batch(self, items):
        return [self.own(each) for each in items]


@pytest.mark.slow
@pytest.mark.parametrize("method", ["own", "awaiting", "batch"])
def test_a_loop_on_an_idle_server_barely_waits(world, kind, method):
    loops = Loops(model(kind, wait_s=50))
    with testing.serve(loops) as served, world.takes(3 * RUN_S, within_s=0.03):
        assert results(send(world, served, f"Loops.{method}", [[1, 2, 3]])) == [[2, 4, 6]]


def test_a_slow_handler_does_not_slow_down_a_loop(world, kind):
    service = model(kind, wait_s=50)

    class Slow:
        def own(self, items):
            return [(service.own(each), pause(40)) for each in items]

    with testing.serve(service, Loops(service), Slow()) as served:
        slow = send(world, served, "Slow.own", [[7, 8]], timeout_s=200)
        with world.takes(4 * RUN_S + RUN_S, within_s=0.05):  # It waits once, as long as a batch.
            results(send(world, served, "Loops.own", [[1, 2, 3, 4]]))
        results(slow)
    assert service.batches == [[7, 1], [2], [3], [4], [8]]


@pytest.mark.parametrize("method", ["own", "awaiting"])
def test_a_loop_waits_only_once_for_an_unrelated_call(world, kind, method):
    with serve_busy(world, Loops(model(kind, wait_s=5))) as served, world.takes(5 + 3 * RUN_S):
        assert results(send(world, served, f"Loops.{method}", [[1, 2, 3]])) == [[2, 4, 6]]


def test_an_own_call_stops_waiting_soon_after_the_other_call_has_ended(world, kind):
    with testing.serve(model(kind, wait_s=50), Other()) as served, world.takes(RUN_S, within_s=0.1):
        send(world, served, "Other.wait", [0.03])
        assert results(send(world, served, "Model.own", [1])) == [2]


@pytest.mark.slow
@pytest.mark.parametrize("method", ["own", "awaiting"])
def test_concurrent_loops_share_every_batch_and_do_not_wait_for_more(world, kind, method):
    service = model(kind, wait_s=5)
    with (
        serve_busy(world, service, Loops(service)) as served,
        world.takes(5 + 4 * RUN_S, within_s=0.05),
    ):
        results(send(world, served, f"Loops.{method}", [[1, 2, 3], [1, 2, 3, 4], [1, 2]]))
    assert service.batches == [[1, 1, 1], [2, 2, 2], [3, 3], [4]]


def test_the_tasks_of_one_handler_share_a_batch_on_an_idle_server(world):
    service = model("async", wait_s=50)
    with testing.serve(Loops(service)) as served, world.takes(RUN_S, within_s=0.03):
        results(send(world, served, "Loops.gathering", [[1, 2, 3]]))
    assert service.batches == [[1, 2, 3]]


def test_a_first_own_call_does_not_shorten_the_wait_of_a_clients_call(world, kind):
    service = model(kind, wait_s=5)
    with testing.serve(service) as served, world.takes(5 + RUN_S):
        results(send(world, served, "Model.run", [1]) + send(world, served, "Model.own", [2]))
    assert service.batches == [[1, 2]]


def test_an_item_that_fails_an_idempotent_handler_fails_no_other_own_call(world, kind):
    service = model(kind, size_max=2, wait_s=50, idempotent=True)
    with testing.serve(service) as served:
        good, bad = send(world, served, "Model.own", [1, None])
        assert (good.result(), "NoneType" in bad.exception().text) == (2, True)
    assert service.batches == [[1, None], [1], [None]]


def test_a_stream_handler_joins(world, kind):
    service = model(kind, size_max=2, wait_s=50)
    with testing.serve(service) as served:
        futures = send(world, served, "Model.run", [1])
        assert [*served.client.stream("Model.stream", 2), *results(futures)] == [4, 2]
    assert service.batches == [[1, 2]]


@pytest.mark.parametrize("method", ["blocking", "inline"])
def test_a_call_that_blocks_a_loop_waits_for_the_running_batch_but_not_for_wait_s(world, method):
    service = model("plain", size_max=2, wait_s=50)
    with testing.serve(service, workers=1) as served, world.takes(0.01 + 2 * RUN_S):
        futures = send(world, served, "Model.run", [1, 2])
        assert results(futures + send(world, served, f"Model.{method}", [3])) == [2, 4, 6]
    assert service.batches == [[1, 2], [3]]


def test_the_batch_has_no_context_of_a_caller_and_the_handler_gets_its_very_result(world):
    made = object()

    class Model:
        @batched()
        def run(self, item):
            return [(made, user.get())] * len(item)

        def own(self, item):
            user.set("a caller")
            return self.run(item) == (made, "nobody") and user.get() == "a caller"

    with testing.serve(Model()) as served:
        assert served.client.call("Model.own", 1)


# -- ends of calls ----------------------------------------------------------------------------


def test_a_plain_handler_goes_on_after_its_deadline_with_its_result(world):
    service = model("plain")
    with testing.serve(service) as served:
        first = send(world, served, "Model.own", [1])
        [late] = send(world, served, "Model.own", [2], timeout_s=0.5)
        assert results(first + send(world, served, "Model.own", [3])) == [2, 6]
        assert late.exception().code is StatusCode.DEADLINE_EXCEEDED
    assert service.batches == [[1], [2, 3]]


def test_the_item_of_a_cancelled_task_is_left_out(world):
    service = model("async")
    with testing.serve(service) as served:
        futures = send(world, served, "Model.awaiting", [1, 2, 3])
        futures.pop(1).cancel()
        assert results(futures) == [2, 6]
    assert service.batches == [[1], [3]]


def test_a_loop_that_is_closed_after_a_timeout_leaves_no_batch_behind():
    cleaned = []

    class Model:
        @batched()
        async def _sleep(self, seconds):
            try:
                return [await asyncio.sleep(each, each) for each in seconds]
            finally:
                await asyncio.sleep(RUN_S)
                cleaned.extend(seconds)

        def own(self, seconds):
            with contextlib.closing(asyncio.new_event_loop()) as loop:
                return loop.run_until_complete(asyncio.wait_for(self._sleep(seconds), 5))

    with testing.serve(Model()) as served:
        assert "TimeoutError" in served.client.future("Model.own", 9, timeout_s=60).exception().text
        assert served.client.call("Model.own", 1, timeout_s=60) == 1
    assert cleaned == [9, 1]


def test_a_thread_that_outlives_its_cancelled_handler_disturbs_no_batch(world):
    service = model("plain")

    class Front:
        async def call(self, item):
            await asyncio.to_thread(lambda: pause(RUN_S / 2) or service.run(item))

    with testing.serve(service, Front()) as served:
        send(world, served, "Front.call", [1], timeout_s=0.1)
        assert results(send(world, served, "Model.run", [2])) == [4]
        world.advance(2 * RUN_S)
    assert service.batches == [[2], [1]]


def test_a_stop_finishes_own_calls_and_waits_for_no_further_call(world, kind):
    with testing.serve(model(kind, size_max=2, wait_s=50), workers=3) as served:
        futures = send(world, served, "Model.own", range(5))
        served.server.stop(5 * RUN_S)
        assert results(futures) == [0, 2, 4, 6, 8]


def test_a_handler_that_outlives_its_server_still_gets_its_result(world, kind):
    service = model(kind, wait_s=50)
    got = []

    class Front:
        def call(self, item):
            pause(10)
            got.append(service.own(item))

    with testing.serve(service, Front()) as served:
        send(world, served, "Front.call", [1])
        served.server.stop(0)
    world.advance(10)
    assert got == [2]


def test_an_item_that_cannot_be_grouped_fails_its_own_call(world):
    class Key:
        def __hash__(self):
            return 0

        def __eq__(self, other):
            raise ValueError("ambiguous")

    keys = {1: 0, 2: Key()}
    with testing.serve(model("plain", key=keys.get, wait_s=0.5)) as served:
        good, bad = send(world, served, "Model.own", [1, 2])
        assert (good.result(), bad.exception().code) == (2, StatusCode.INTERNAL)


# -- which method ------------------------------------------------------------------------------


class Front:
    def __init__(self, *models):
        self._models = models

    def own(self, item):
        return self._models[item % len(self._models)].own(item)

    async def awaiting(self, item):
        return await self._models[item % len(self._models)].awaiting(item)


@pytest.mark.slow
@pytest.mark.parametrize("is_served", [True, False])
def test_each_object_has_its_own_batches_whether_or_not_it_is_served(world, kind, is_served):
    even, odd = models = [model(kind, size_max=2, wait_s=50) for _ in range(2)]
    with testing.serve(Front(*models), *models[:is_served]) as served, world.takes(0.03 + RUN_S):
        assert results(send(world, served, "Front.awaiting", range(4))) == [0, 2, 4, 6]
    assert (even.batches, odd.batches) == ([[0, 2]], [[1, 3]])


def test_an_async_method_that_is_not_served_takes_turns_on_the_loops_of_its_callers(world):
    service = model("async")
    with testing.serve(Front(service)) as served:
        assert results(send(world, served, "Front.own", [1, 2, 3])) == [2, 4, 6]
    assert service.batches == [[1], [2], [3]]


@pytest.mark.slow
@pytest.mark.parametrize("method", ["run", "own"])
def test_the_batches_of_two_servers_take_turns(world, kind, method):
    service = model(kind, size_max=1)
    with testing.serve(service) as first, testing.serve(service) as second:
        futures = send(world, first, f"Model.{method}", [1, 2, 3])
        assert results(futures + send(world, second, f"Model.{method}", [4])) == [2, 4, 6, 8]
    assert service.batches == [[1], [4], [2], [3]]


def test_an_object_is_not_kept_after_its_own_calls(world, kind):
    found = []

    class Maker:
        async def call(self):
            service = model(kind)
            found.append(weakref.ref(service))
            return await service.awaiting(1)

    with testing.serve(Maker()) as served:
        assert served.client.call("Maker.call") == 2
        world.settle()
        gc.collect()
        assert found[0]() is None


def logged(function):
    return functools.wraps(function)(lambda *given, **named: function(*given, **named))


def sizes(items):
    return [len(items)] * len(items)


pairs = batched(size_max=2, wait_s=50)


@pytest.mark.parametrize(
    "method",
    [
        staticmethod(pairs(sizes)),
        classmethod(pairs(lambda cls, items: sizes(items))),
        pairs(logged(lambda self, items: sizes(items))),
    ],
)
def test_any_kind_of_method_joins(world, method):
    service = type("Model", (), {"run": method, "own": lambda self, item: self.run(item)})()
    with testing.serve(service) as served:
        futures = send(world, served, "Model.own", [1]) + send(world, served, "Model.run", [2])
        assert results(futures) == [2, 2]


def test_a_function_of_a_module_joins_behind_a_decorator(world):
    function = logged(pairs(sizes))
    with testing.serve(type("Model", (), {"own": lambda self, item: function(item)})()) as served:
        assert results(send(world, served, "Model.own", [1, 2])) == [2, 2]


# -- direct runs ------------------------------------------------------------------------------


def test_outside_of_a_served_call_the_method_runs_at_once(world, kind):
    service = model(kind, wait_s=50)
    with testing.serve(service), world.takes(RUN_S):
        assert service.own(1) == 2


def test_the_method_uses_no_global_that_cannot_be_pickled(kind):
    # For joblib, Dask and Ray, cloudpickle sends the classes of a script with these globals.
    used = inspect.getclosurevars(type(model(kind)).run).globals
    copy.deepcopy(used)  # It raises for the same objects.


def test_an_async_method_runs_at_once_without_asyncio():
    @pairs
    async def run(items):
        return sizes(items)

    def own(self):
        with pytest.raises(StopIteration) as stop:
            run(1).send(None)
        return stop.value.value

    with testing.serve(type("Model", (), {"own": own})()) as served:
        assert served.client.call("Model.own") == 1


def relay(kind):
    """Return a service whose items name the methods that they go to next."""

    def plain(self, path):
        self.batches.append(path)
        pause()
        return [getattr(self, each[0])(each[1:]) + 1 if each else 0 for each in path]

    async def awaited(self, path):
        self.batches.append(path)
        await asyncio.sleep(RUN_S)
        return [await getattr(self, each[0])(each[1:]) + 1 if each else 0 for each in path]

    methods = {name: batched()(plain if kind == "plain" else awaited) for name in "abc"}
    return type("Relay", (), methods | {"batches": []})()


@pytest.mark.slow
@pytest.mark.parametrize("workers", [1, 32])
@pytest.mark.parametrize("path", ["a", "aa", "ba", "bca", "bab"])
def test_a_batch_may_lead_back_to_its_own_method(kind, workers, path):
    with testing.serve(relay(kind), workers=workers) as served:
        assert served.client.call("Relay.a", path, timeout_s=60) == len(path)


def test_a_batch_joins_the_batches_of_another_method(world, kind):
    service = relay(kind)
    with testing.serve(service) as served:
        futures = send(world, served, "Relay.a", ["b"]) + send(world, served, "Relay.b", ["", ""])
        assert results(futures) == [1, 0, 0]
    assert service.batches == [["b"], [""], ["", ""]]


def test_two_batches_may_call_each_other_at_once(world, kind):
    with testing.serve(relay(kind)) as served:
        futures = send(world, served, "Relay.a", ["b"]) + send(world, served, "Relay.b", ["a"])
        assert results(futures) == [1, 1]


def test_a_batch_that_has_its_result_no_longer_counts_as_waiting(world):
    running = []

    class Model:
        @batched()
        def a(self, item):
            running.append(item)
            if item == ["first"]:
                self.b("for a")
                pause()
            running.remove(item)
            return [len(running)]

        @batched(size_max=1)
        def b(self, item):
            if item == ["calls a"]:
                return [self.a("second")]
            pause()
            return item

    with testing.serve(Model()) as served:
        futures = send(world, served, "Model.b", ["holds"])
        futures += send(world, served, "Model.a", ["first"])
        futures += send(world, served, "Model.b", ["calls a"])
        assert results(futures) == ["holds", 0, 0]


@pytest.mark.parametrize("method", ["run", "own"])
def test_an_interceptor_may_call_the_method(world, method):
    service = model("plain")
    got = []

    def check(call):
        got.append(service.run(10))
        yield
        got.append(service.run(10))

    with testing.serve(service, interceptors=[check], workers=2) as served:
        assert results(send(world, served, f"Model.{method}", [1, 2, 3])) == [2, 4, 6]
    assert got == [20] * 6


def test_an_interceptor_on_the_thread_of_a_waiting_batch_may_call_that_batchs_method(world):
    class Model:
        @batched()
        def a(self, item):
            return [self.b(each) if each else each for each in item]

        @pairs
        def b(self, item):
            return item

    def check(call):
        yield
        if call.method == "b":
            service.a(0)

    service = Model()
    with testing.serve(service, interceptors=[check], workers=1) as served:
        futures = send(world, served, "Model.a", [1]) + send(world, served, "Model.b", [2])
        assert results(futures) == [1, 2]
