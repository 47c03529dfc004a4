"""The data plane in C: it gives what the Python path gives, and its loop is never held."""

import _thread
import gc
import itertools
import logging
import os
import random
import select
import signal
import socket
import sys
import threading
from contextlib import ExitStack, closing
from types import SimpleNamespace

import pytest

from libevrpc import RpcClient, RpcError, RpcServer, StatusCode
from libevrpc.encoding.objects import encode_arguments
from libevrpc.protocols.client_connection import CallStage
from libevrpc.protocols.events import MessageLimits, Reply
from libevrpc.protocols.prpc import codec, plane
from libevrpc.protocols.prpc.connection import Connection
from libevrpc.server.executors.workers import WorkerPool
from libevrpc.server.session import Session
from unit_test.fix_rpc import ECHO, WAIT_S, Raw, body, echo_pb2, request, wait_until

pytestmark = pytest.mark.skipif(not plane.IN_USE, reason=f"data plane: {plane.DESCRIPTION}")


def damaged(rng, frame):
    data = bytearray(frame)
    for _ in range(rng.randrange(3)):
        data[rng.randrange(len(data))] = rng.choice((0, 1, 0x7F, 0x80, 0xFF, rng.randrange(256)))
    return bytes(data[: rng.choice((len(data), rng.randrange(len(data))))])


@pytest.mark.parametrize("side", ["server", "client"])
def test_what_c_decodes_python_decodes_alike(side):
    from libevrpc.protocols.prpc._plane import decode

    rng, taken = random.Random(1), 0
    for _ in range(20_000):
        number, payload = rng.getrandbits(rng.randrange(64)) - 1, rng.randbytes(rng.randrange(9))
        more = {"content_type": rng.choice((0, 1, 1001)), "checksum": rng.random() < 0.1}
        frame = codec.encode_reply(number, payload, **more)
        if side == "server":
            frame = codec.encode_request(
                "S",
                "M",
                number,
                payload,
                timeout_ms=rng.getrandbits(rng.randrange(32)),
                log_id=rng.randrange(2),
                **more,
            )
        data = damaged(rng, frame)
        found = decode(data, side == "server")
        if found and found[0] in (b"", codec.encode_names("S", "M")):
            event = codec.PrpcDecoder(side, MessageLimits()).receive_data(data)[0]
            assert found[1:] == (
                event.correlation_id,
                getattr(event, "timeout_ms", 0),
                event.content_type,
                event.payload,
            )
            assert not any((event.attachment, event.compress_type, getattr(event, "error_code", 0)))
            taken += 1
    assert taken > 3000


class Service:
    """`act` runs `self.action`, but only on a thread of a loop."""

    action = None

    def echo(self, message):
        text = message.request
        if text == "fail":
            raise RpcError(StatusCode.NOT_FOUND, "no")
        return None if text == "none" else echo_pb2.EchoResponse(response=text * 3)

    def divide(self, number):
        return 6 // number

    def act(self):
        if "loop" in threading.current_thread().name and self.action:
            action, self.action = self.action, None
            return action()
        return "elsewhere"


@pytest.fixture
def start(monkeypatch):
    """Give a function that starts a server; on a busy machine too, all its handlers are fast."""
    # In this order: the first import of plane_loop would otherwise keep the patched value.
    for module in ("plane_loop", "methods"):
        monkeypatch.setattr(f"libevrpc.server.{module}.FAST_HANDLER_S", 0.5)
    with ExitStack() as stack:

        def started(inline=False, inline_warn_s=9, **settings):
            service = Service()
            server = service.server = RpcServer(
                "127.0.0.1:0", threads=1, drain_s=0, inline_warn_s=inline_warn_s, **settings
            )
            server.add_service(service, ECHO, inline=inline)
            server.add_object(service, inline=inline)
            stack.enter_context(server)
            service.client = stack.enter_context(RpcClient(server.address, timeout_s=WAIT_S))
            service.raw = stack.enter_context(closing(Raw(server.address)))
            return service

        yield started


def random_request(rng, number):
    if rng.random() < 0.3:
        kind = rng.choice((1, 1001))
        payload = encode_arguments((rng.randrange(9),), {}, kind)
        return codec.encode_request(
            "Service", "divide", number, payload, timeout_ms=0, content_type=kind
        )
    texts = ["fail", "none", "x" * 5400, "x" * 6000, "x" * 9000, *"abcdefghij"]
    payload = damaged(rng, body("abc")) if rng.random() < 0.1 else body(rng.choice(texts))
    name = "Echo" if rng.random() < 0.95 else "Missing"
    return codec.encode_request(
        ECHO.full_name,
        name,
        number,
        payload,
        timeout_ms=rng.randrange(10**5, 10**7),
        checksum=rng.random() < 0.05,
    )


@pytest.mark.parametrize("inline", [True, False])
def test_both_paths_answer_alike_at_any_cut(start, monkeypatch, inline):
    def answers():
        rng, found = random.Random(2), {}
        service = start(inline, body_bytes_max=28_000)
        service.raw.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        while len(found) < 1500:
            count = rng.choice((1, 1, 3, 40))
            data = b"".join(random_request(rng, len(found) + each) for each in range(count))
            cut = rng.choice((0, rng.randrange(len(data))))
            service.raw.send(data[:cut])
            service.raw.send(data[cut:])
            for reply in (service.raw.reply() for _ in range(count)):
                found[reply.correlation_id] = [getattr(reply, each) for each in Reply.__slots__]
        counts = service.server.statistics()
        return found, counts.calls, counts.failed, counts.refused

    in_c = answers()
    monkeypatch.setattr(plane, "IN_USE", False)
    assert in_c == answers()


def test_usual_calls_stay_in_c_and_leak_nothing(start, monkeypatch):
    monkeypatch.setattr("libevrpc.observe.metrics._BATCH", 1)  # a batch that fills is no leak
    echo, passed, on_bytes = start(inline=True).client.stub(ECHO).Echo, [], Session.on_bytes
    monkeypatch.setattr(Session, "on_bytes", lambda *given: passed.append(on_bytes(*given)))

    def blocks():
        for _ in range(500):
            echo(request("a"))
        for each in [echo.future(request(text)) for text in ["a", "fail"] * 50]:
            each.exception()
        gc.collect()
        return sys.getallocatedblocks()

    counts = [blocks() for _ in range(5)]
    assert min(after - before for before, after in itertools.pairwise(counts)) < 50
    assert len(passed) < 50


def act(service, action, **options):
    """Return the future of a call whose handler has begun `action` with the polling role."""
    service.action = action
    while service.action:
        future = service.client.future("Service.act", **options)
        wait_until(lambda: future.done() or not service.action)  # noqa: B023
    return future


@pytest.mark.parametrize("end", ["return", "raise", "cancel", "expire", "drain"])
def test_an_overtaken_call_is_like_one_on_a_worker(start, end):
    service, release = start(), threading.Event()
    for _ in range(1 if end in ("drain", "expire") else 3):  # the role moves back and forth
        release.clear()
        future = act(
            service,
            lambda: release.wait(WAIT_S) // (end != "raise"),
            timeout_s=1.0 if end == "expire" else None,
        )
        assert service.client.call("Service.divide", 2) == 3
        if end in ("cancel", "expire"):
            future.cancel() if end == "cancel" else future.exception()
            wait_until(lambda: not service.server.statistics().in_flight)
        if end == "drain":
            threading.Timer(0.05, release.set).start()
            service.server.stop(WAIT_S)
        release.set()
        error = future.exception()
        assert (error and error.errno) == {"raise": 2001, "cancel": 125, "expire": 1008}.get(end)


def test_the_frames_around_an_overtaken_one_are_served_at_once(start):
    service, release = start(), threading.Event()
    service.action = lambda: release.wait(WAIT_S)
    frames = [
        codec.encode_request("Service", name, number, payload, timeout_ms=0, content_type=1)
        for number, (name, payload) in enumerate(
            (("divide", b"[1]"), ("act", b"[]"), ("divide", b"[2]"))
        )
    ]
    while True:
        service.raw.send(b"".join(frames))
        numbers = [service.raw.reply().correlation_id for _ in range(2)]
        if not service.action:
            break
        service.raw.reply()
    release.set()
    assert [*numbers, service.raw.reply().correlation_id] == [0, 2, 1]


def test_a_handler_gives_the_role_up_to_call_and_to_stop(start):
    service = start()
    assert act(service, lambda: service.client.call("Service.divide", 3)).result() == 2
    act(service, lambda: service.server.stop(10 * WAIT_S))
    assert service.server.wait(WAIT_S)


def test_no_more_handlers_run_than_there_are_workers(start):
    service, release = start(workers=2), threading.Event()
    service.server.add_object(SimpleNamespace(hold=lambda: release.wait(WAIT_S)), "Other")
    futures = [
        act(service, lambda: release.wait(WAIT_S)),
        *(service.client.future("Other.hold") for _ in range(2)),
    ]
    wait_until(
        lambda: (
            (service.server.statistics().in_flight, service.server.statistics().waiting) == (3, 1)
        )
    )
    release.wait(0.05)
    assert service.server.statistics().waiting == 1
    release.set()
    assert all(each.result() for each in futures)
    single = start(workers=1)
    single.action = int
    assert {single.client.call("Service.act") for _ in range(50)} == {"elsewhere"}


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
@pytest.mark.parametrize("overtaken", [False, True])
def test_a_forked_child_ends_with_its_handler_and_runs_no_other_call(start, overtaken):
    service, parent, children = start(), os.getpid(), []
    ours, theirs = socket.socketpair()
    other = SimpleNamespace(mark=lambda: os.getpid() == parent or theirs.send(b"ran twice"))
    service.server.add_object(other, "Other", inline=True)

    def fork():
        if overtaken:
            service.client.call("Service.divide", 1)
        children.append(os.fork())

    service.action = fork
    frames = [
        codec.encode_request(*name, 1, b"[]", timeout_ms=0, content_type=1)
        for name in (("Service", "act"), ("Other", "mark"))
    ]
    while not children:
        service.raw.send(b"".join(frames))
        assert not any(service.raw.reply().error_code for _ in frames)
    theirs.close()
    try:
        assert select.select([ours], [], [], WAIT_S)[0], "the child still runs"
        assert ours.recv(99) == b""
    finally:
        ours.close()
        os.kill(children[0], signal.SIGKILL)
        os.waitpid(children[0], 0)


def test_a_slow_log_of_a_failed_handler_does_not_hold_the_loop(start, monkeypatch):
    service, logs, release = start(), threading.Event(), threading.Event()
    filters = [lambda _: logs.set() or not release.wait(WAIT_S)]
    monkeypatch.setattr(logging.getLogger("libevrpc.server.calls.call"), "filters", filters)
    future = act(service, lambda: 1 // 0)
    try:
        assert logs.wait(WAIT_S)
        assert service.client.call("Service.divide", 2, timeout_s=WAIT_S / 2) == 3
    finally:
        release.set()
    assert future.exception().errno == 2001


def test_a_warning_that_fails_does_not_end_the_loop(start, monkeypatch):
    service = start(inline=True, inline_warn_s=0.001)
    service.client.call("Service.divide", 2)  # the first call takes the Python path
    monkeypatch.setattr(
        logging.getLogger("libevrpc.server.calls.call"), "filters", [lambda _: 1 // 0]
    )
    assert act(service, lambda: threading.Event().wait(0.01)).result() is False


def test_a_handler_on_the_loop_counts_as_busy_time_of_the_workers(start):
    service, release = start(), threading.Event()
    future = act(service, lambda: release.wait(WAIT_S))
    before_s = service.server.statistics().worker_busy_s
    release.wait(0.1)
    during_s = service.server.statistics().worker_busy_s
    release.set()
    future.result()
    assert before_s + 0.09 < during_s <= service.server.statistics().worker_busy_s


@pytest.mark.parametrize("in_c", [False, True])
def test_ctrl_c_that_comes_with_a_reply_spares_the_other_calls(start, monkeypatch, in_c):
    monkeypatch.setattr(plane, "IN_USE", in_c)
    service, release, calls, others, run = start(), threading.Event(), [], [], Connection.run
    monkeypatch.setattr(Connection, "run", lambda *given: calls.append(given[1]) or run(*given))

    def hold():
        wait_until(lambda: calls[-1].stage is not CallStage.RUNNING)
        if calls[-1].stage is CallStage.READING:  # else the loop reads, and the test calls again
            others.append(service.client.future("Other.interrupt"))
            release.wait(WAIT_S)

    def call_until_interrupted():
        while not others:
            service.client.call("Service.divide", 1)
            service.client.call("Other.hold")

    # Like a signal that another thread receives, this does not end the reader's poll.
    other = SimpleNamespace(hold=hold, interrupt=lambda: _thread.interrupt_main(signal.SIGUSR1))
    service.server.add_object(other, "Other")
    with ExitStack() as stack:
        before = signal.signal(signal.SIGUSR1, signal.default_int_handler)
        stack.callback(signal.signal, signal.SIGUSR1, before)
        stack.callback(release.set)
        with pytest.raises(KeyboardInterrupt):
            call_until_interrupted()
    wait_until(lambda: others and others[0].done())
    assert others[0].exception() is None


def test_a_worker_that_is_slow_to_wake_counts_against_the_limit(monkeypatch):
    monkeypatch.setattr(WorkerPool, "_work", lambda _: None)
    pool = WorkerPool(2, 10)
    pool.lent = 1
    pool.submit([None, None])
    for _ in range(3):
        pool.wake_if_stalled()
    assert pool.threads == 1
