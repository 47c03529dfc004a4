"""The workers: how many are started, and what a handover of a loop may change for handlers."""

import itertools
import logging
import os
import random
import select
import signal
import socket
import sys
import threading
from collections import Counter
from contextlib import ExitStack, closing, suppress
from functools import partial
from types import SimpleNamespace
from unittest import mock

import pytest

from libevrpc import RpcClient, RpcServer, StatusCode, inline
from libevrpc.net.eventloop import EventLoop, on_any_loop
from libevrpc.net.transport import Transport
from libevrpc.protocols.prpc.codec import encode_request
from libevrpc.server.calls.call import ServerCall
from libevrpc.server.executors import executors
from libevrpc.server.executors.workers import WorkerPool
from libevrpc.server.services.methods import MethodEntry
from unit_test.support.rpc import WAIT_S, Raw, pool_of, wait_until
from unit_test.support.threads import once_inside

pytestmark = pytest.mark.live


def thread_name():
    return threading.current_thread().name


class Service:
    """`act` runs `self.action` once, on a worker that runs a loop."""

    action = None

    def __init__(self):
        self.order = []

    def act(self):
        if self.action and any(each.loop.poller.running for each in pool_of(self.server)):
            action, self.action = self.action, None
            return action()
        return None

    def divide(self, number):
        return 6 // number

    def repeat(self, data):
        self.order.append(thread_name())
        return data

    def work(self, wait_s=0):
        self.order.append("work")
        if wait_s:
            threading.Event().wait(wait_s)
        assert not on_any_loop()
        return thread_name()

    @inline
    def note(self):
        self.order.append("note")
        assert on_any_loop()
        return thread_name()

    async def task(self):
        self.order.append("task")
        return thread_name()


@pytest.fixture
def start(monkeypatch):
    """Give a function that starts a server; on a busy machine too, all its handlers are fast."""
    monkeypatch.setattr(MethodEntry, "measured", lambda entry, _: setattr(entry, "fast", True))
    with ExitStack() as stack:

        def started(threads=1, **settings):
            service = Service()
            server = RpcServer("127.0.0.1:0", threads=threads, drain_s=0, **settings)
            server.add_object(service)
            service.server = stack.enter_context(server)
            service.client = stack.enter_context(RpcClient(server.address, timeout_s=WAIT_S))
            service.raw = stack.enter_context(closing(Raw(server.address)))
            return service

        yield started


@pytest.fixture
def no_takeover(monkeypatch):
    monkeypatch.setattr(executors, "TAKEOVER_S", 3 * WAIT_S)


def act(service, action, **options):
    """Return the future of a call whose handler has begun `action` on a worker with the loop."""
    service.action = action
    while service.action:
        future = service.client.future("Service.act", **options)
        wait_until(lambda: future.done() or not service.action)  # noqa: B023
    return future


def hand_over(service):
    """Make calls until a worker runs the loop."""
    poller = pool_of(service.server)[0].loop.poller
    wait_until(lambda: service.client.call("Service.work") and not poller.at_home)
    service.order.clear()


def frames(*calls):
    """Return the requests for (method, JSON arguments), with ids from 0."""
    return b"".join(
        encode_request("Service", name, number, payload, timeout_ms=0, content_type=1)
        for number, (name, payload) in enumerate(calls)
    )


@pytest.mark.slow
@pytest.mark.parametrize("end", ["return", "raise", "cancel", "expire", "drain"])
def test_a_call_that_loses_the_loop_is_like_any_other(start, end):
    service, release = start(), threading.Event()
    for _ in range(1 if end in ("drain", "expire") else 3):  # the loop moves back and forth
        release.clear()
        timeout_s = 1.0 if end == "expire" else None
        future = act(service, lambda: release.wait(WAIT_S) // (end != "raise"), timeout_s=timeout_s)
        assert service.client.call("Service.divide", 2) == 3
        if end in ("cancel", "expire"):
            future.cancel() if end == "cancel" else future.exception()
            wait_until(lambda: not service.server.statistics().in_flight)
        if end == "drain":
            with once_inside("ServerThreads._finish_calls", release.set):
                service.server.stop(WAIT_S)
        release.set()
        error = future.exception()
        assert (error and error.errno) == {"raise": 2001, "cancel": 125, "expire": 1008}.get(end)


def test_the_requests_around_one_that_blocks_are_answered_at_once(start):
    service, release = start(), threading.Event()
    service.action = lambda: release.wait(WAIT_S)
    while True:
        service.raw.send(frames(("divide", b"[1]"), ("act", b"[]"), ("divide", b"[2]")))
        numbers = [service.raw.reply().correlation_id for _ in range(2)]
        wait_until(lambda: not (service.action and service.server.statistics().in_flight))
        if not service.action:
            break
        service.raw.reply()
    release.set()
    assert (sorted(numbers), service.raw.reply().correlation_id) == ([0, 2], 1)


@pytest.mark.slow
def test_a_handler_with_the_loop_may_call_and_stop_its_server(start):
    service = start()
    assert act(service, lambda: service.client.call("Service.divide", 3)).result() == 2
    act(service, lambda: service.server.stop(10 * WAIT_S))
    assert service.server.wait(WAIT_S)


@pytest.mark.parametrize("workers", [1, 2])
def test_no_more_handlers_run_than_there_are_workers(start, workers):
    service, release = start(workers=workers), threading.Event()
    service.server.add_object(SimpleNamespace(hold=lambda: release.wait(WAIT_S)), "Other")
    futures = [act(service, lambda: release.wait(WAIT_S))]
    futures += [service.client.future("Other.hold") for _ in range(2)]
    counts = service.server.statistics
    wait_until(lambda: (counts().in_flight, counts().waiting) == (3, 3 - workers))
    release.wait(0.05)
    assert (counts().waiting, counts().worker_threads) == (3 - workers, workers)
    release.set()
    assert all(each.result() for each in futures)


def test_a_worker_that_is_slow_to_wake_counts_against_the_limit(monkeypatch):
    monkeypatch.setattr(WorkerPool, "_work", lambda *_: None)
    pool = WorkerPool(2, 10)
    pool.submit([object() for _ in range(5)])
    for _ in range(5):
        pool.wake_if_stalled()
    assert pool.threads == 2


def test_workers_that_are_slow_to_wake_do_not_fill_the_pool(monkeypatch):
    monkeypatch.setattr(WorkerPool, "_work", lambda *_: None)
    pool = WorkerPool(32, 10)
    pool.submit([object() for _ in range(3)])
    for _ in range(40):
        pool.wake_if_stalled()
    assert pool.threads == 4


def test_a_lone_call_waits_for_a_worker_that_is_slow_to_wake(monkeypatch):
    monkeypatch.setattr(WorkerPool, "_work", lambda *_: None)
    monkeypatch.setattr("libevrpc.server.executors.workers._PATIENCE_S", WAIT_S)
    pool = WorkerPool(2, 10)
    pool.submit([None])
    for _ in range(5):
        pool.wake_if_stalled()
    assert pool.threads == 1
    monkeypatch.setattr("libevrpc.server.executors.workers._PATIENCE_S", 0.0)
    pool.wake_if_stalled()
    assert pool.threads == 2


@pytest.mark.parametrize("error", [RuntimeError("can't start new thread"), MemoryError()])
def test_a_worker_that_cannot_be_started_is_tried_again(monkeypatch, caplog, error):
    def refuse(thread):
        raise error

    pool, ran = WorkerPool(1, 10), threading.Event()
    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", refuse)
        pool.submit([mock.Mock(run=ran.set, fast=True)])
    assert "worker 0 cannot be started" in caplog.text
    assert pool.may_stall()
    wait_until(lambda: pool.wake_if_stalled() or ran.is_set())
    pool.stop()
    assert not pool.submit([None])


@pytest.mark.usefixtures("no_takeover")
@pytest.mark.parametrize("threads", [1, 3])
def test_the_calls_of_a_lone_caller_stay_on_one_thread(start, threads):
    service, names = start(threads), set()
    with RpcClient(service.server.address) as second:
        for number in range(300):
            client = second if number % 7 == 0 else service.client
            names.add(client.call("Service.work"))
            if number % 5 == 0:
                assert client.call("Service.note").startswith("libevrpc-loop-")
    assert names == {"libevrpc-work-0"}


@pytest.mark.slow
@pytest.mark.usefixtures("no_takeover")
def test_the_calls_of_a_lone_caller_stay_on_one_thread_with_long_replies(start, monkeypatch):
    """Such a reply is sent at once, so the next call comes before the transport is uncorked."""

    def uncork_late(transport):
        threading.Event().wait(0.002)
        return uncork(transport)

    uncork = executors._Uncork.run  # noqa: SLF001
    monkeypatch.setattr(executors._Uncork, "run", uncork_late)  # noqa: SLF001
    service = start(3)
    with RpcClient(service.server.address) as second:
        for number in range(1000):
            (second if number % 6 < 3 else service.client).call("Service.repeat", bytes(70_000))
    assert set(service.order) == {"libevrpc-work-0"}


@pytest.mark.slow
@pytest.mark.parametrize("paused", ["with a handover", "after a reply"])
def test_a_lone_caller_keeps_a_worker_that_loses_the_processor(start, monkeypatch, paused):
    def pause(*ignored):
        threading.Event().wait(10 * executors.TAKEOVER_S)
        return False

    run = ServerCall.run
    monkeypatch.setattr("libevrpc.server.executors.workers._PATIENCE_S", WAIT_S)
    if paused == "with a handover":
        monkeypatch.setattr(executors._Handover, "fast", property(pause))  # noqa: SLF001
    else:  # the data plane does not call a patched `run` on a worker that has the loop
        monkeypatch.setattr(WorkerPool, "can_run_loop", lambda *_: False)
        monkeypatch.setattr(ServerCall, "run", lambda call: pause(run(call)))
    service = start()
    assert {service.client.call("Service.work") for _ in range(20)} == {"libevrpc-work-0"}


@pytest.mark.parametrize("blocks", [False, True])
def test_a_worker_gets_the_call_after_a_deferred_reply_unless_it_blocks(start, monkeypatch, blocks):
    """After the reply, the worker either runs a handler that blocks or loses the processor."""

    def answer(controller):
        controller.defer().reply(thread_name())
        if blocks:
            held.set()
            released.wait(3 * WAIT_S)

    def run_then_pause(call):
        run(call)
        held.set()
        threading.Event().wait(0.02)

    run, held, released = ServerCall.run, threading.Event(), threading.Event()
    monkeypatch.setattr("libevrpc.server.executors.workers._PATIENCE_S", 3 * WAIT_S)
    monkeypatch.setattr(WorkerPool, "can_run_loop", lambda *_: False)
    monkeypatch.setattr(ServerCall, "run", run_then_pause)
    service = start()
    service.server.add_object(SimpleNamespace(answer=answer), "Other")
    try:
        assert service.client.call("Other.answer") == "libevrpc-work-0"
        assert held.wait(WAIT_S)
        assert service.client.call("Service.work") == f"libevrpc-work-{blocks:d}"
    finally:
        released.set()


@pytest.mark.parametrize("cancelled", [False, True])
@pytest.mark.parametrize(("number", "line"), [(0, "ZeroDivisionError"), (1, "OK")])
def test_a_call_gets_another_worker_while_the_first_one_logs(
    start, monkeypatch, number, line, cancelled
):
    """The first worker has left its handler, but the program's logging blocks it."""

    class Blocking(logging.Handler):
        def handle(self, record):
            if line in self.format(record) and not logs.is_set():
                logs.set()
                released.wait(3 * WAIT_S)

    logs, released, logger = threading.Event(), threading.Event(), logging.getLogger("libevrpc")
    monkeypatch.setattr("libevrpc.server.executors.workers._PATIENCE_S", 3 * WAIT_S)
    monkeypatch.setattr(logger, "handlers", [Blocking()])
    service, level = start(log_calls=True), logger.level
    logger.setLevel(logging.INFO)
    try:
        future = service.client.future("Service.divide", number)
        assert logs.wait(WAIT_S)
        if cancelled:
            future.cancel()
            wait_until(lambda: not service.server.statistics().in_flight)
        assert service.client.call("Service.work") == "libevrpc-work-1"
    finally:
        released.set()
        logger.setLevel(level)


def test_a_lone_call_waits_for_a_worker_that_only_has_its_reply_to_send(monkeypatch):
    monkeypatch.setattr("libevrpc.server.executors.workers._PATIENCE_S", WAIT_S)
    pool, begun, released = WorkerPool(2, 10), threading.Event(), threading.Event()
    job = mock.Mock(fast=True, may_block=False, returned_s=1.0)
    job.run = lambda: begun.set() or released.wait(WAIT_S)
    pool.submit([job])
    assert begun.wait(WAIT_S)
    pool.submit([job])
    for _ in range(5):
        pool.wake_if_stalled()
    threads = pool.threads
    released.set()
    pool.stop()
    assert threads == 1


@pytest.mark.usefixtures("no_takeover")
@pytest.mark.parametrize("later", ["work", "task"])
def test_no_request_starts_before_an_earlier_inline_call_has_ended(start, later):
    service = start()
    for _ in range(20):
        hand_over(service)
        service.raw.send(frames(("note", b"[]"), (later, b"[]")))
        assert [service.raw.reply().error_code for _ in range(2)] == [0, 0]
        assert service.order == ["note", later]


@pytest.mark.usefixtures("no_takeover")
def test_inline_calls_that_wait_for_the_pool_thread_meet_no_limit(start):
    service = start(calls_per_connection_max=4)
    hand_over(service)
    service.raw.send(frames(*[("note", b"[]")] * 50))
    assert {service.raw.reply().error_code for _ in range(50)} == {0}


@pytest.mark.parametrize(
    ("step", "logged"),
    [
        ("can_run_loop", "call cannot be answered"),
        ("submit", "cannot be handed over"),
        ("begin_handover", "worker failed"),
    ],
)
def test_a_handover_that_fails_leaves_the_loop_running(start, monkeypatch, caplog, step, logged):
    def fail(*ignored):
        raise MemoryError

    def has_failed():
        error = service.client.future("Service.work").exception()
        assert error is None or error.code is StatusCode.UNAVAILABLE
        return logged in caplog.text

    # A takeover would make the method slow until its next run, and without `submit` none follows.
    monkeypatch.setattr(MethodEntry, "note_overdue", lambda _: None)
    service = start()
    for _ in range(2):  # the method counts as fast, and the pool thread has its loop
        service.client.call("Service.work")
        service.client.call("Service.note")
    with monkeypatch.context() as patch:
        patch.setattr(WorkerPool, step, fail)
        wait_until(has_failed)
    assert service.client.call("Service.divide", 2) == 3


@pytest.mark.parametrize("part", ["submit", "_take_back"])
@pytest.mark.usefixtures("no_takeover")
def test_handlers_stay_off_the_pool_thread_after_a_handover_lacked_memory(start, monkeypatch, part):
    def fail_once(function, *arguments):
        if function.__name__ == part and failures:
            raise failures.pop()
        return partial(function, *arguments)

    def has_failed():
        service.client.future("Service.work").exception()
        service.client.future("Service.note").exception()  # The pool thread takes its loop back.
        return not failures

    service, failures = start(), [MemoryError]
    monkeypatch.setattr(executors, "partial", fail_once)
    wait_until(has_failed)
    assert service.client.call("Service.work").startswith("libevrpc-work-")


@pytest.mark.parametrize("error", [MemoryError, SystemError])
@pytest.mark.parametrize("step", ["run", "_stand_by"])
@pytest.mark.usefixtures("no_takeover")
def test_the_pool_thread_gets_its_loop_back_after_a_lack_of_memory(start, monkeypatch, step, error):
    def fail_once(loop):
        if sys._getframe(1).f_code.co_name == step and failures:  # noqa: SLF001
            raise failures.pop()
        return on_loop(loop)

    service, on_loop, failures = start(), EventLoop.on_loop, [error]
    monkeypatch.setattr(EventLoop, "on_loop", fail_once)
    hand_over(service)
    assert service.client.call("Service.note").startswith("libevrpc-loop-")
    assert not failures


@pytest.mark.parametrize("error", [MemoryError, SystemError])
@pytest.mark.usefixtures("no_takeover")
def test_replies_that_a_worker_cannot_send_end_their_connection(start, monkeypatch, error):
    def fail(transport):
        raise error

    service = start()
    hand_over(service)
    monkeypatch.setattr(Transport, "uncork", fail)
    service.raw.send(frames(("work", b"[]"), ("work", b"[]")))
    assert service.raw.closed()


@pytest.mark.slow
@pytest.mark.parametrize("failing", range(24))
def test_the_only_worker_and_its_loop_outlive_a_lack_of_memory(start, monkeypatch, failing):
    """A `with` statement needs memory, so each locked step of the worker pool fails in one run."""

    class Lock:
        def __enter__(self):
            if next(steps) == failing:
                raise MemoryError
            lock.acquire()

        def __exit__(self, *ignored):
            lock.release()

    def make_pool(pool, *arguments):
        init(pool, *arguments)
        pool._lock = Lock()  # noqa: SLF001

    init, lock, steps = WorkerPool.__init__, threading.Lock(), itertools.count(-1, 0)
    monkeypatch.setattr(WorkerPool, "__init__", make_pool)
    service = start(workers=1)
    steps = itertools.count()
    for name in ["work", "work", "note"] * 8:
        with closing(Raw(service.server.address)) as raw, suppress(AssertionError, ConnectionError):
            raw.send(frames((name, b"[]")))
            raw.reply()  # the connection may end, but a time-out fails the test
    steps = itertools.count(-1, 0)
    assert service.client.call("Service.divide", 2) == 3
    busy_s = lambda: service.server.statistics().worker_busy_s  # noqa: E731
    wait_until(lambda: busy_s() == busy_s())


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
@pytest.mark.parametrize("taken_over", [False, True])
def test_a_forked_child_ends_with_its_handler_and_runs_no_other_call(start, taken_over):
    service, parent, children = start(), os.getpid(), []
    ours, theirs = socket.socketpair()
    other = SimpleNamespace(mark=lambda: os.getpid() == parent or theirs.send(b"ran twice"))
    service.server.add_object(other, "Other")

    def fork():
        if taken_over:
            service.client.call("Service.divide", 1)
        children.append(os.fork())

    service.action = fork
    mark = encode_request("Other", "mark", 1, b"[]", timeout_ms=0, content_type=1)
    while not children:
        service.raw.send(frames(("act", b"[]")) + mark)
        assert not any(service.raw.reply().error_code for _ in range(2))
    theirs.close()
    try:
        assert select.select([ours], [], [], WAIT_S)[0], "the child still runs"
        assert ours.recv(99) == b""
    finally:
        ours.close()
        os.kill(children[0], signal.SIGKILL)
        os.waitpid(children[0], 0)


@pytest.mark.parametrize("wire", ["prpc", "grpc", "tinyrpc"])
def test_one_worker_starts_the_calls_of_a_connection_in_their_order(rpc_serve, wire):
    class Store:
        def __init__(self):
            self.numbers = []

        def write(self, number):
            if not number:  # The other calls pile up meanwhile.
                wait_until(lambda: served.server.statistics().in_flight == 21)
            self.numbers.append(number)

        def read(self, _):
            return self.numbers

    served = rpc_serve(Store(), workers=1)
    codec = {"codec": "json"} if wire == "tinyrpc" else {}
    with RpcClient(served.address, wire=wire, timeout_s=WAIT_S, **codec) as client:
        assert not client.call("Store.read", 0)
        for number in range(20):
            client.oneway("Store.write", number)
        assert client.call("Store.read", 0) == list(range(20))


def test_a_takeover_keeps_the_order_of_fast_and_slow_calls(start, monkeypatch):
    monkeypatch.setattr(
        MethodEntry, "measured", lambda entry, _: setattr(entry, "fast", entry.method != "work")
    )
    service = start(workers=1)
    service.action = lambda: service.client.call("Service.note")  # This needs the takeover.
    while service.action:
        service.client.call("Service.repeat", "")
        service.client.call("Service.divide", 1)
        service.order.clear()
        service.raw.send(frames(("act", b"[]"), ("repeat", b'[""]'), ("work", b"[]")))
        assert not any(service.raw.reply().error_code for _ in range(3))
    assert service.order == ["note", "libevrpc-work-0", "work"]


def test_a_slow_log_of_a_failed_handler_does_not_hold_the_loop(start, monkeypatch):
    service, logs, release = start(), threading.Event(), threading.Event()
    filters = [lambda _: logs.set() or not release.wait(WAIT_S)]
    monkeypatch.setattr("libevrpc.server.calls.call.log.filters", filters)
    future = act(service, lambda: 1 // 0)
    try:
        assert logs.wait(WAIT_S)
        assert service.client.call("Service.divide", 2, timeout_s=WAIT_S / 2) == 3
    finally:
        release.set()
    assert future.exception().errno == 2001


def test_a_handler_with_the_loop_counts_as_busy_time_and_an_idle_loop_does_not(start):
    service, release = start(), threading.Event()
    future = act(service, lambda: release.wait(WAIT_S))
    service.client.call("Service.note")  # after the takeover
    busy_s = lambda: service.server.statistics().worker_busy_s  # noqa: E731
    before_s = busy_s()
    wait_until(lambda: busy_s() > before_s + 0.05, WAIT_S / 2)
    during_s = busy_s()
    release.set()
    future.result()
    assert during_s <= busy_s()
    hand_over(service)
    wait_until(lambda: busy_s() == busy_s())


@pytest.mark.slow
@pytest.mark.parametrize(("threads", "workers"), [(1, 1), (3, 1), (3, 2), (2, 16)])
@pytest.mark.parametrize("takeover_s", [0.00005, 0.001])
def test_each_call_of_a_mix_runs_once_on_its_kind_of_thread(
    start, monkeypatch, caplog, threads, workers, takeover_s
):
    monkeypatch.setattr(executors, "TAKEOVER_S", takeover_s)
    service, faults, sent = start(threads, workers=workers, inline_warn_s=WAIT_S), [], []
    kinds = {"work": "libevrpc-work-", "note": "libevrpc-loop-", "task": "libevrpc-asyncio"}
    mix = [("work",)] * 30 + [("work", 0.003), ("note",), ("note",), ("task",)]

    def call(seed):
        rng = random.Random(seed)
        with RpcClient(service.server.address, timeout_s=WAIT_S, retries_max=0) as client:
            for _ in range(60):
                chosen = rng.choices(mix, k=rng.choice((1, 1, 1, 8)))
                futures = [client.future(f"Service.{name}", *rest) for name, *rest in chosen]
                for (name, *_), future in zip(chosen, futures, strict=True):
                    sent.append(name)
                    if future.exception() or not future.result().startswith(kinds[name]):
                        faults.append((name, future.exception() or future.result()))

    callers = [threading.Thread(target=call, args=[seed]) for seed in range(4)]
    for thread in callers:
        thread.start()
    for thread in callers:
        thread.join()
    counts = service.server.statistics()
    assert (faults, Counter(service.order), caplog.text) == ([], Counter(sent), "")
    assert (counts.calls, counts.in_flight) == (len(sent), 0)
    assert counts.worker_threads <= workers


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(5))
def test_a_stop_among_handovers_answers_each_call_that_has_run(start, caplog, seed):
    service, rng, futures = start(2, workers=3), random.Random(seed), []
    stopper = threading.Thread(target=service.server.stop, args=[WAIT_S])
    with RpcClient(service.server.address, timeout_s=WAIT_S, retries_max=0) as client:
        for number in range(200):
            futures.append(client.future("Service.work", rng.choice([0] * 20 + [0.003])))
            if number % 4 == 0:
                futures[-1].exception()
            if number == 100:
                stopper.start()
        answered = sum(each.exception() is None for each in futures)
    stopper.join()
    assert len(service.order) == answered > 100
    assert "ERROR" not in caplog.text
