"""Waiting for the signals that end a server."""

import contextlib
import os
import resource
import signal
import subprocess
import sys
import threading

import pytest

import libevrpc.grpc
from libevrpc import RpcServer, UsageError
from libevrpc.server.processes.signals import StopSignals
from libevrpc.server.waiting import InterruptibleEvent
from unit_test.support.leak import leaked_files, open_files
from unit_test.support.rpc import WAIT_S, wait_until
from unit_test.support.threads import is_inside, once_inside


def nothing() -> None:
    raise AssertionError("there was one signal only")


def test_a_signal_before_the_wait_is_not_missed() -> None:
    with StopSignals(nothing) as signals:
        os.kill(os.getpid(), signal.SIGTERM)
        signals.wait()


def test_a_signal_that_another_thread_receives_ends_the_wait() -> None:
    sent = threading.Event()

    def receive() -> None:
        signal.pthread_kill(threading.get_ident(), signal.SIGINT)
        sent.set()

    with StopSignals(nothing) as signals, once_inside("StopSignals.wait", receive):
        signals.wait()
        assert sent.wait(5.0)


@contextlib.contextmanager
def signal_during(function, handler, *, to_main):
    """Send a signal from another thread, once the main thread is inside a function of this name."""
    main = threading.get_ident()

    def send():
        signal.pthread_kill(main if to_main else threading.get_ident(), signal.SIGUSR1)

    before = signal.signal(signal.SIGUSR1, lambda *_: handler())
    try:
        with once_inside(function, send):
            yield
    finally:
        signal.signal(signal.SIGUSR1, before)


WAITS = {
    "wait": lambda server: server.rpc_server.wait(),
    "wait with a time-out": lambda server: server.rpc_server.wait(WAIT_S),
    "wait_for_termination": lambda server: not server.wait_for_termination(),
}


@pytest.mark.live
@pytest.mark.parametrize("wait", WAITS)
def test_a_programs_own_handler_runs_during_a_wait_for_the_server(wait):
    """The kernel may give a signal to any thread, and only the main thread runs its handler."""
    server = libevrpc.grpc.server()
    server.add_insecure_port("127.0.0.1:0")
    server.start()
    try:
        with signal_during("RpcServer.wait", lambda: server.stop(None), to_main=False):
            assert WAITS[wait](server)
    finally:
        server.stop(None)


@pytest.mark.live
def test_a_wait_for_the_server_keeps_its_time_out_after_a_slow_signal_handler():
    def slow():
        handled.append(threading.Event().wait(0.15))

    handled = []
    with RpcServer("127.0.0.1:0") as server, signal_during("RpcServer.wait", slow, to_main=True):
        while not handled:
            assert not server.wait(0.3)


@pytest.mark.live
def test_a_signal_handler_may_stop_a_server_that_its_thread_is_stopping():
    def stop_again():
        server.stop()
        returned.set()

    returned, in_hook = threading.Event(), []
    server = RpcServer("127.0.0.1:0", on_stop=lambda: in_hook.append(returned.wait(WAIT_S)))
    server.start()
    with signal_during("Lifecycle._shut_down", stop_again, to_main=True):
        server.stop()
    assert in_hook == [True]
    assert server.wait(0.0)


def test_an_interruptible_event_wakes_all_threads_that_wait(monkeypatch):
    monkeypatch.setattr("libevrpc.server.waiting._HANDLER_DELAY_S", 10 * WAIT_S)
    event, results = InterruptibleEvent(), []
    assert [event.wait(timeout) for timeout in (-1.0, 0, 0.01)] == [False] * 3
    waiters = [
        threading.Thread(target=lambda: results.append(event.wait()), daemon=True) for _ in range(3)
    ]
    for each in waiters:
        each.start()
    wait_until(lambda: all(is_inside(each, "InterruptibleEvent.wait") for each in waiters))
    event.set()
    for each in waiters:
        each.join(WAIT_S)
    assert results == [True] * 3
    assert event.wait(0)
    event.clear()
    assert not event.wait(0.01)


def test_other_signals_do_not_end_the_wait() -> None:
    seen: list[int] = []
    before = signal.signal(signal.SIGUSR1, lambda number, frame: seen.append(number))
    try:
        with StopSignals(nothing) as signals:
            os.kill(os.getpid(), signal.SIGUSR1)
            with once_inside("StopSignals.wait", lambda: os.kill(os.getpid(), signal.SIGTERM)):
                signals.wait()
            assert seen == [signal.SIGUSR1]
    finally:
        signal.signal(signal.SIGUSR1, before)


@pytest.mark.live
def test_run_on_another_thread_is_refused() -> None:
    caught: list[Exception] = []
    server = RpcServer("127.0.0.1:0")

    def run() -> None:
        try:
            server.run()
        except UsageError as exc:
            caught.append(exc)

    open_before = open_files()
    other = threading.Thread(target=run)
    other.start()
    other.join()
    assert "call run() there, or start(), wait() and stop()" in str(caught[0])
    assert not leaked_files(open_before)
    server.start()  # nothing has begun
    server.stop(0.0)


def test_a_second_signal_is_reported_and_handlers_are_restored() -> None:
    before = signal.getsignal(signal.SIGTERM)
    told: list[int] = []
    with StopSignals(lambda: told.append(1)) as signals:
        for _ in range(3):
            os.kill(os.getpid(), signal.SIGTERM)
            signals.wait()
    assert len(told) == 2
    assert signal.getsignal(signal.SIGTERM) is before
    wakeup = signal.set_wakeup_fd(-1)
    assert wakeup == -1


@pytest.fixture
def hangup():
    """Give SIGHUP its default, also under nohup."""
    before = signal.signal(signal.SIGHUP, signal.SIG_DFL)
    yield
    signal.signal(signal.SIGHUP, before)


def test_a_hangup_stops_gracefully_even_if_it_comes_twice(hangup) -> None:
    aborts: list[int] = []
    with StopSignals(lambda: aborts.append(1)) as signals:
        assert callable(signal.getsignal(signal.SIGHUP))  # or the signal would end the tests
        signal.raise_signal(signal.SIGHUP)
        signal.raise_signal(signal.SIGHUP)
        assert signals.received
    assert not aborts
    assert signal.getsignal(signal.SIGHUP) == signal.SIG_DFL


@pytest.mark.parametrize("handler", [signal.SIG_IGN, print])
def test_a_hangup_that_is_ignored_or_handled_stays_so(hangup, handler) -> None:
    signal.signal(signal.SIGHUP, handler)
    with StopSignals(nothing):
        assert signal.getsignal(signal.SIGHUP) == handler


GROUP = """
import os, signal
from libevrpc import RpcServer
signal.signal(signal.SIGHUP, signal.SIG_DFL)
def hang_up():
    if not (child := os.fork()):
        os._exit(signal.getsignal(signal.SIGHUP) != signal.SIG_DFL)
    assert not os.waitpid(child, 0)[1]
    os.killpg(0, signal.SIGHUP)
RpcServer("127.0.0.1:0", processes=2, on_stop=lambda: os.write(1, b"saved ")).run(started=hang_up)
"""


@pytest.mark.live
def test_a_hangup_of_all_processes_runs_the_stop_hooks_of_each() -> None:
    command = [sys.executable, "-W", "ignore::DeprecationWarning", "-c", GROUP]
    assert subprocess.check_output(command, start_new_session=True) == b"saved saved "


@pytest.mark.live
def test_a_server_runs_and_stops_in_a_process_with_many_descriptors() -> None:
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(limits[0], 2048), limits[1]))
    held = [os.open(os.devnull, os.O_RDONLY)]
    try:
        while held[-1] < 1024:  # every later one is beyond what select() takes
            held.append(os.dup(held[0]))
        server = RpcServer("127.0.0.1:0", threads=1)
        server.run(started=lambda: os.kill(os.getpid(), signal.SIGTERM))
        assert server.wait(0.0)
    finally:
        for each in held:
            os.close(each)
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)
