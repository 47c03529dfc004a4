"""A batch of TLS records shortens the switch interval after a wait, and always restores it."""

import contextlib
import itertools
import socket
import ssl
import sys
import threading
from types import SimpleNamespace

import pytest
import trustme

from libevrpc.net import switch_interval, tls
from libevrpc.net.switch_interval import run_batch, usual_interval
from libevrpc.net.tls import BATCH_BYTES_MIN, RECORD_BYTES, TlsSocket
from libevrpc.server import process_settings
from unit_test.support.fork import result_in_child

USUAL_S = 0.005
SHORT_S = switch_interval.SHORT_US * 1e-6


@pytest.fixture(autouse=True)
def steps(monkeypatch):
    """Give the time that each step seems to take, which is a long wait unless a test changes it."""
    made = SimpleNamespace(take_s=1.0)
    clock = itertools.accumulate(iter(lambda: made.take_s, None))
    monkeypatch.setattr(switch_interval, "monotonic_s", clock.__next__)
    monkeypatch.setattr(switch_interval, "_count_waits", itertools.count().__next__)
    monkeypatch.setattr(switch_interval, "IS_FREE_THREADED", False)
    monkeypatch.setattr(switch_interval, "_usual_s", 0.0)
    yield made
    sys.setswitchinterval(USUAL_S)


def after_a_step(action=sys.getswitchinterval):
    """Return the result of an action within a batch."""
    return run_batch(lambda _, batch: batch.step() or action(), None)


def test_only_a_step_that_takes_a_whole_interval_shortens_it(steps):
    def work(_, batch):
        for steps.take_s in (0.004, 0.004, 0.006, 0.0):
            batch.step()
            seen.append(sys.getswitchinterval())

    seen = []
    run_batch(work, None)
    assert seen == [USUAL_S, USUAL_S, SHORT_S, SHORT_S]
    assert sys.getswitchinterval() == USUAL_S


def test_a_slow_step_without_a_wait_changes_nothing(monkeypatch):
    monkeypatch.setattr(switch_interval, "_count_waits", lambda: 7)
    assert after_a_step() == USUAL_S


@pytest.mark.live
def test_the_kernel_counts_a_wait(monkeypatch):
    def work(_, batch):
        threading.Event().wait(2 * USUAL_S)
        batch.step()
        return sys.getswitchinterval()

    monkeypatch.undo()
    monkeypatch.setattr(switch_interval, "IS_FREE_THREADED", False)
    assert run_batch(work, None) == SHORT_S


def test_every_interval_is_restored_exactly_and_none_is_lengthened():
    for microseconds in range(1, 1000):
        sys.setswitchinterval((microseconds + 0.5) * 1e-6)
        before_s = sys.getswitchinterval()
        assert after_a_step() == min(before_s, SHORT_S)
        assert sys.getswitchinterval() == before_s


def test_nothing_changes_without_a_gil(monkeypatch):
    monkeypatch.setattr(switch_interval, "IS_FREE_THREADED", True)
    assert after_a_step() == USUAL_S


def test_a_later_batch_repairs_a_short_interval_that_the_program_has_put_back():
    after_a_step()
    sys.setswitchinterval(SHORT_S + 0.5e-6)
    after_a_step()
    assert sys.getswitchinterval() == USUAL_S


def test_a_batch_goes_on_after_another_has_ended():
    def work(_, batch):
        batch.step()
        after_a_step()
        batch.step()
        return sys.getswitchinterval()

    assert run_batch(work, None) == SHORT_S
    assert sys.getswitchinterval() == USUAL_S


def at_each_call(action):
    """Yield after each of many batches, in which the action ran at one call or return in turn.

    There, other threads and signal handlers can run.
    """

    def count(frame, event, argument):
        if next(events) == chosen:
            ran.append(chosen)
            action()

    for chosen in itertools.count():
        sys.setswitchinterval(USUAL_S)
        events, ran = itertools.count(), []
        with contextlib.suppress(KeyboardInterrupt):
            try:
                sys.setprofile(count)
                after_a_step()
            finally:
                sys.setprofile(None)
        if not ran:
            assert chosen > 10
            return
        yield


def test_an_interval_that_the_program_sets_at_any_moment_stays():
    for _ in at_each_call(lambda: sys.setswitchinterval(0.002)):
        assert sys.getswitchinterval() == 0.002


def test_an_interrupt_at_any_moment_leaves_the_usual_interval(monkeypatch):
    def interrupt():
        raise KeyboardInterrupt

    # Unlike a signal handler, a profiler can raise just before `with` releases the lock.
    monkeypatch.setattr(switch_interval, "_lock", threading.RLock())
    for _ in at_each_call(interrupt):
        assert sys.getswitchinterval() == USUAL_S


def test_a_server_may_start_and_stop_within_a_batch():
    server = object()
    after_a_step(lambda: process_settings.lower_switch_interval(server, 0.0005))
    running_s = sys.getswitchinterval()
    after_a_step(lambda: process_settings.restore(server))
    assert (running_s, sys.getswitchinterval()) == (0.0005, USUAL_S)


def is_usual_in_a_child():
    return result_in_child(lambda: sys.getswitchinterval() == USUAL_S)


@pytest.mark.live
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_child_has_the_usual_interval():
    assert after_a_step(is_usual_in_a_child)


@pytest.mark.live
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_child_does_not_wait_for_a_thread_of_its_parent():
    def hold():
        with usual_interval():
            meeting.wait()
            meeting.wait()

    after_a_step()
    meeting = threading.Barrier(2)
    holder = threading.Thread(target=hold)
    holder.start()
    meeting.wait()
    try:
        assert is_usual_in_a_child()
    finally:
        meeting.wait()
        holder.join()


class WatchedTls(ssl.SSLObject):
    """Notes the switch interval at each read and write."""

    def read(self, *arguments):
        self.intervals.append(sys.getswitchinterval())
        return super().read(*arguments)

    def write(self, data):
        self.intervals.append(sys.getswitchinterval())
        return super().write(data)


@pytest.fixture
def ends():
    """Give a client's and a server's socket after their handshake."""
    issuer = trustme.CA()
    calling = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    serving = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    issuer.configure_trust(calling)
    issuer.issue_cert("stock").configure_cert(serving)
    calling.sslobject_class = serving.sslobject_class = WatchedTls
    near, far = socket.socketpair()
    with TlsSocket(near, calling, "stock") as client, TlsSocket(far, serving, None) as server:
        client.tls.intervals, server.tls.intervals = [], []
        client.decrypt(b"")
        for end in (server, client, server, client):
            with pytest.raises(BlockingIOError):
                end.recv(RECORD_BYTES)
        client.tls.intervals, server.tls.intervals = [], []
        yield client, server


@pytest.mark.live
@pytest.mark.parametrize(
    ("size", "writing_s", "reading_s"),
    [
        (1, USUAL_S, USUAL_S),
        (RECORD_BYTES, USUAL_S, USUAL_S),
        (BATCH_BYTES_MIN, USUAL_S, SHORT_S),
        (BATCH_BYTES_MIN + 1, SHORT_S, SHORT_S),
    ],
)
def test_only_several_records_or_chunks_make_a_batch(ends, monkeypatch, size, writing_s, reading_s):
    monkeypatch.setattr(tls, "CHUNK_BYTES", BATCH_BYTES_MIN)  # Two must fit the socket's buffer.
    client, server = ends
    assert client.send(bytes(size)) == size
    assert sys.getswitchinterval() == USUAL_S
    assert server.recv(2 * BATCH_BYTES_MIN) == bytes(size)
    assert sys.getswitchinterval() == USUAL_S
    assert (client.tls.intervals[-1], server.tls.intervals[-1]) == (writing_s, reading_s)


@pytest.mark.live
@pytest.mark.parametrize(
    ("step_s", "timeout_s", "next_s"),
    [(1.0, 0.0, SHORT_S), (0.0, 0.0, USUAL_S), (1.0, 30.0, USUAL_S)],
    ids=["waited", "did not wait", "blocking socket"],
)
def test_only_the_read_after_a_wait_begins_short(ends, steps, step_s, timeout_s, next_s):
    client, server = ends
    steps.take_s = step_s
    server.settimeout(timeout_s)
    for size in (BATCH_BYTES_MIN, 1, 1):
        client.send(bytes(size))
        assert server.recv(2 * BATCH_BYTES_MIN) == bytes(size)
        assert sys.getswitchinterval() == USUAL_S
    assert server.tls.intervals[-2:] == [next_s, USUAL_S]


def test_contention_ends_with_a_batch_that_never_waits(monkeypatch):
    monkeypatch.setattr(switch_interval, "_count_waits", lambda: 7)
    assert not run_batch(lambda _, batch: batch.shorten() or batch.is_contended(), None)
