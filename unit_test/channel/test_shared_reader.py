"""Callers that share a connection read it in turn, even when Ctrl-C interrupts one."""

import contextlib
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from libevrpc.channel.pending import CallStage
from libevrpc.protocols.prpc.codec import encode_reply
from unit_test.support.channel import Ends
from unit_test.support.rpc import WAIT_S, Serving, wait_until

pytestmark = pytest.mark.live


@pytest.fixture(autouse=True)
def _readers_keep_reading(monkeypatch):
    monkeypatch.setattr("libevrpc.channel.shared_reader._TURN_S", 10 * WAIT_S)


@pytest.fixture
def interrupt() -> Iterator[Callable[[Callable[[], object]], None]]:
    """Give a function that interrupts this thread, as Ctrl-C does, once something holds."""
    before = signal.signal(signal.SIGUSR1, signal.default_int_handler)
    threads: list[threading.Thread] = []
    main = threading.main_thread()
    task = threading.get_native_id()  # `main.native_id` may be that of a parent process

    def asleep() -> bool:
        frame = sys._current_frames()[main.ident or 0]  # noqa: SLF001 - no public way
        status = Path(f"/proc/self/task/{task}/stat").read_text()
        waits = status.rpartition(")")[2].split()[0] == "S"
        name = frame.f_code.co_name  # in C, the reader has no frame of its own
        return waits and (
            name in ("sleep_until", "run_as_waiter", "_is_readable") or name.startswith("test_")
        )

    def when(holds: Callable[[], object]) -> None:
        def work() -> None:
            wait_until(holds)
            wait_until(asleep)
            signal.pthread_kill(main.ident or 0, signal.SIGUSR1)

        threads.append(threading.Thread(target=work))
        threads[-1].start()

    yield when
    for thread in threads:
        thread.join(WAIT_S)
    signal.signal(signal.SIGUSR1, before)


def test_a_waiter_becomes_the_reader_when_the_reader_leaves(ends: Ends) -> None:
    ends.connect()
    assert ends.send(b"hi") is None
    assert ends.far.recv(10) == b"hi"
    calls = [ends.call(), ends.call()]
    threads = [threading.Thread(target=ends.connection.run, args=(call, b"x")) for call in calls]
    for thread in threads:
        thread.start()
    wait_until(lambda: ends.in_flight == 2)
    for call in calls:
        ends.far.sendall(encode_reply(call.correlation_id, b"r"))
    for thread in threads:
        thread.join(WAIT_S)
    assert all(call.reply is not None for call in calls)


@pytest.mark.parametrize("place", ["waiter", "waiter made the reader", "reader"])
def test_interrupted_caller_is_not_made_the_reader(
    ends: Ends, interrupt: Callable[..., None], place: str
) -> None:
    connection = ends.connection
    ends.connect()
    assert ends.send(b"hi") is None
    assert ends.far.recv(10) == b"hi"
    other = ends.call()
    reader = threading.Thread(target=connection.run, args=(other, b"1"))
    if place != "reader":
        reader.start()
        wait_until(lambda: ends.in_flight == 1)
    call = ends.call()
    waits_for = 1 if place == "reader" else 2

    def ready() -> bool:
        if ends.in_flight != waits_for or call.stage is CallStage.RUNNING:
            return False
        if place == "waiter made the reader" and not other.done:
            ends.far.sendall(encode_reply(other.correlation_id, b""))  # its reader leaves
            wait_until(lambda: call.stage is CallStage.READING)
        return True

    interrupt(ready)
    with pytest.raises(KeyboardInterrupt):
        connection.run(call, b"2")
    if place == "reader":
        reader.start()
    wait_until(lambda: ends.in_flight == (0 if place == "waiter made the reader" else 1))
    ends.far.sendall(encode_reply(call.correlation_id, b"too late"))
    ends.far.sendall(encode_reply(other.correlation_id, b"in time"))
    reader.join(WAIT_S)
    assert other.reply is not None
    last = ends.call()

    def answer() -> None:
        wait_until(lambda: ends.in_flight == 1)
        ends.far.sendall(encode_reply(last.correlation_id, b""))

    answering = threading.Thread(target=answer)
    answering.start()
    connection.run(last, b"3")
    answering.join()
    assert last.reply is not None


STORM = """
import contextlib, signal, sys, threading
from libevrpc import RpcClient, RpcError

class Interrupt(BaseException):
    pass

def raise_it(number, frame):
    if armed:
        armed.clear()
        raise Interrupt

def beside():
    while not ended.is_set():
        with contextlib.suppress(RpcError):  # its connection ended with an interrupted caller
            client.call("Foo.Sum", 1, timeout_s=1.0)

armed = []
lost = 0
ended = threading.Event()
client = RpcClient(sys.argv[1])
client.call("Foo.Sum", 1)  # it imports modules: an interrupted import can keep CPython's own locks
others = [threading.Thread(target=beside, daemon=True) for _ in range(3)]
signal.signal(signal.SIGALRM, raise_it)
for other in others:
    other.start()
for _ in range(300):
    try:
        armed.append(True)
        signal.setitimer(signal.ITIMER_REAL, 0.002)
        while armed:
            with contextlib.suppress(RpcError):
                client.call("Foo.Sum", 1, timeout_s=1.0)
        lost += 1  # raised where Python ignores exceptions, as when an object is freed
    except Interrupt:
        pass
ended.set()
for other in others:
    other.join(5.0)
assert not any(other.is_alive() for other in others)
assert lost < 30, lost
assert client.call("Foo.Sum", 1, 2) == 3
client.close()
"""


@pytest.mark.slow
@pytest.mark.skipif(
    sys.version_info[:2] == (3, 14),
    reason="Python 3.14 leaves a lock held if `with` is interrupted (python/cpython#148874)",
)
@pytest.mark.parametrize("pure", ["", "1"])
def test_callers_interrupted_anywhere_block_no_other(serve: Callable[..., Serving], pure) -> None:
    # in a process without coverage, whose own locks an interrupt would leave locked
    environ = {name: each for name, each in os.environ.items() if not name.startswith("COVERAGE")}
    environ["LIBEVRPC_PURE"] = pure
    words = [sys.executable, "-c", STORM, serve().address]
    done = subprocess.run(words, env=environ, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr


@pytest.fixture
def reader_leaves(ends: Ends, monkeypatch) -> Callable[[], None]:
    """Make a thread the reader; give a function that answers its call and waits for its end."""
    monkeypatch.setattr("libevrpc.channel.heartbeats.IDLE_S", 10 * WAIT_S)
    ends.connect()
    first = ends.call()
    thread = threading.Thread(target=run_unless_interrupted, args=(ends, first))
    thread.start()
    wait_until(lambda: first.stage is CallStage.READING)

    def leave():
        ends.far.sendall(encode_reply(first.correlation_id, b""))
        thread.join(WAIT_S / 2)
        assert not thread.is_alive()

    return leave


def run_unless_interrupted(ends: Ends, call) -> None:
    with contextlib.suppress(KeyboardInterrupt):
        ends.connection.run(call, b"x")


def start_waiter(ends: Ends, call) -> threading.Thread:
    thread = threading.Thread(target=ends.connection.run, args=(call, b"x"))
    thread.start()
    wait_until(lambda: call.stage in (CallStage.WAITING, CallStage.FINISHED))
    return thread


def test_a_waiter_that_leaves_while_it_is_made_the_reader_hands_over(ends: Ends, reader_leaves):
    """Its call ends, and its wait runs out, between the choice of a waiter and the notice."""

    class Waiters(dict):
        def popitem(self):
            chosen = super().popitem()
            ends.connection.cancel(waiter)
            waiting.join(0.5)
            return chosen

    ends.connection.pending.waiters, waiter = Waiters(), ends.call(0.3)
    waiting = start_waiter(ends, waiter)
    reader_leaves()
    waiting.join(WAIT_S)
    ends.connection.close("closed")
    wait_until(lambda: ends.near.fileno() == -1)


def test_a_waiter_returns_if_the_reader_is_interrupted_before_it_wakes_it(ends, reader_leaves):
    class Waiters(dict):
        def popitem(self):
            super().popitem()
            raise KeyboardInterrupt

    ends.connection.pending.waiters, waiter = Waiters(), ends.call(2 * WAIT_S)
    waiting = start_waiter(ends, waiter)
    reader_leaves()
    waiting.join(WAIT_S)
    assert not waiting.is_alive()
    assert "interrupted" in waiter.failure.text


@pytest.mark.parametrize("step", ["PendingCalls.complete", "ClientCall.wake"])
def test_a_waiter_gets_its_reply_if_the_reader_is_interrupted(
    ends, reader_leaves, monkeypatch, step
):
    def interrupted(*_):
        monkeypatch.undo()
        raise KeyboardInterrupt

    waiter = ends.call(2 * WAIT_S)
    waiting = start_waiter(ends, waiter)
    monkeypatch.setattr(f"libevrpc.channel.pending.{step}", interrupted)
    ends.far.sendall(encode_reply(waiter.correlation_id, b"mine"))
    waiting.join(WAIT_S)
    assert not waiting.is_alive()
    assert (waiter.reply.payload, waiter.failure) == (b"mine", None)
    assert "interrupted" in ends.connection.down.text


def test_a_signal_handler_in_a_waiter_that_leaves_does_not_block_the_reader(ends, reader_leaves):
    """The handler runs just after the call was removed from the waiters, and makes a call."""

    class Waiters(dict):
        def pop(self, call, default):
            popped = super().pop(call, default)
            if call is outer and not inner.done:
                helper.start()
                ends.connection.run(inner, b"x")
            return popped

    def answer():
        wait_until(lambda: inner.stage is CallStage.WAITING)
        reader_leaves()
        ends.far.sendall(encode_reply(inner.correlation_id, b""))

    outer, inner, helper = ends.call(0.01), ends.call(), threading.Thread(target=answer)
    ends.connection.pending.waiters, ends.connection.pending.calls_max = Waiters(), 3
    ends.connection.run(outer, b"x")
    helper.join()
    assert inner.reply is not None
