"""No thread of a server polls while its calls only wait, and signals still end the waits."""

import asyncio
import os
import signal
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from unittest.mock import Mock

import psutil
import pytest

from libevrpc import RpcClient, RpcServer
from libevrpc.clock import monotonic_s
from libevrpc.server import running, waiting
from libevrpc.server.waiting import InterruptibleEvent, SignalPipe
from unit_test.support.fork import result_in_child
from unit_test.support.rpc import WAIT_S, wait_until

QUIET_S = 0.3


def wait_until_asleep():
    """Wait until neither the main thread nor a thread of the server has woken for `QUIET_S`."""
    names = ("Main", "libevrpc-loop", "libevrpc-dispatch", "libevrpc-asyncio", "libevrpc-stop")
    first_seen_s = {}

    def is_quiet():
        threads = [each for each in threading.enumerate() if each.name.startswith(names)]
        ids = [each.native_id for each in threads]
        if None in ids:  # A thread is starting.
            return False
        try:
            switches = tuple(psutil.Process(each).num_ctx_switches() for each in ids)
        except psutil.NoSuchProcess:  # A thread has just ended.
            return False
        return monotonic_s() - first_seen_s.setdefault(switches, monotonic_s()) > QUIET_S

    wait_until(is_quiet)


def signal_this_thread(number):
    signal.pthread_kill(threading.get_ident(), number)


class Gate:
    def __init__(self):
        self.entered = threading.Event()
        self.opened = threading.Event()

    def enter(self):
        self.entered.set()
        return self.opened.wait(4 * WAIT_S)


def wait_with_own_handler(server):
    before = signal.signal(signal.SIGTERM, lambda *_: server.stop())
    try:
        server.wait()
    finally:
        signal.signal(signal.SIGTERM, before)


WAITS = {
    "run": RpcServer.run,
    "run_async": lambda server: asyncio.run(server.run_async()),
    "wait": wait_with_own_handler,
}


@pytest.mark.slow
@pytest.mark.live
@pytest.mark.parametrize("wait", WAITS)
def test_a_server_sleeps_while_a_call_waits_and_during_its_drain(wait, monkeypatch):
    def watch():
        try:
            assert gate.entered.wait(WAIT_S)
            wait_until_asleep()
            signal_this_thread(signal.SIGTERM)
            wait_until(lambda: server.stopping)
            wait_until_asleep()
            gate.opened.set()
            assert server.wait(WAIT_S)
        finally:
            gate.opened.set()
            server.stop()

    monkeypatch.setattr(running, "_MISSED_SIGNAL_S", 4 * WAIT_S)  # The signal must wake the loop.
    gate = Gate()
    server = RpcServer("127.0.0.1:0", drain_s=4 * WAIT_S)
    server.add_object(gate)
    client_settings = {"timeout_s": 4 * WAIT_S}
    with (
        server,
        RpcClient(server.address, **client_settings) as client,
        ThreadPoolExecutor() as pool,
    ):
        reply = pool.submit(client.call, "Gate.enter")
        watched = pool.submit(watch)
        WAITS[wait](server)
        watched.result()
        assert reply.result() is True
    assert signal.set_wakeup_fd(-1) == -1


@pytest.mark.slow
@pytest.mark.live
def test_a_signal_stops_a_server_after_asyncio_has_cleared_the_wakeup_descriptor(monkeypatch):
    def send():
        wait_until_asleep()
        signal_this_thread(signal.SIGTERM)
        wait_until(lambda: server.stopping)

    async def run():
        serving = asyncio.create_task(server.run_async())
        await asyncio.sleep(0)
        loop = asyncio.get_running_loop()
        loop.add_signal_handler(signal.SIGUSR1, print)
        loop.remove_signal_handler(signal.SIGUSR1)
        await asyncio.gather(serving, asyncio.to_thread(send))

    monkeypatch.setattr(running, "_MISSED_SIGNAL_S", 3 * QUIET_S)
    server = RpcServer("127.0.0.1:0")
    asyncio.run(run())


@pytest.mark.live
@pytest.mark.parametrize("order", [(0, 1), (1, 0)])
def test_the_servers_of_one_loop_stop_in_any_order(order):
    async def run_both():
        servers = [RpcServer("127.0.0.1:0") for _ in order]
        tasks = [asyncio.create_task(server.run_async()) for server in servers]
        await asyncio.sleep(0)
        for index in order:
            assert servers[index].addresses
            assert signal.getsignal(signal.SIGTERM) != handlers[signal.SIGTERM]
            await servers[index].stop_async()
            await asyncio.wait_for(tasks[index], WAIT_S)

    handlers = {number: signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGINT)}
    try:
        asyncio.run(run_both())
        assert {number: signal.getsignal(number) for number in handlers} == handlers
    finally:
        for number, handler in handlers.items():
            signal.signal(number, handler)
    assert signal.set_wakeup_fd(-1) == -1


@pytest.fixture
def programs_fd():
    reader, writer = socket.socketpair()
    with reader, writer:
        writer.setblocking(False)
        yield writer.fileno()
        signal.set_wakeup_fd(-1)


def test_a_wakeup_descriptor_that_the_program_sets_later_stays(programs_fd):
    with closing(SignalPipe()) as pipe:
        assert pipe.receive_signals()
        signal.set_wakeup_fd(programs_fd)
    pipe.wake()
    assert signal.set_wakeup_fd(-1) == programs_fd


@pytest.mark.parametrize("has_descriptors", [True, False])
def test_a_handler_runs_during_a_wait_without_the_pipe(programs_fd, has_descriptors, monkeypatch):
    def send():
        wait_until(lambda: make_pipe.called)
        signal_this_thread(signal.SIGUSR1)

    make_pipe = Mock(side_effect=os.pipe if has_descriptors else OSError)
    monkeypatch.setattr(os, "pipe", make_pipe)
    monkeypatch.setattr(waiting, "_HANDLER_DELAY_S", 0.01)
    event = InterruptibleEvent()
    signal.set_wakeup_fd(programs_fd)
    before = signal.signal(signal.SIGUSR1, lambda *_: event.set())
    try:
        with ThreadPoolExecutor() as pool:
            pool.submit(send)
            event.wait()
    finally:
        signal.signal(signal.SIGUSR1, before)
    assert signal.set_wakeup_fd(-1) == programs_fd


@pytest.mark.live
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_child_neither_keeps_the_pipe_nor_takes_its_parents_wakeup():
    def in_child():
        pipe.sleep(0.0)
        has_no_descriptor = signal.set_wakeup_fd(-1) == -1
        pipe.close()
        return has_no_descriptor

    with closing(SignalPipe()) as pipe:
        assert pipe.receive_signals()
        pipe.wake()
        assert result_in_child(in_child)
        assert pipe.clear()


def test_a_pipe_that_a_fork_has_closed_leaves_the_next_one_alone():
    old = SignalPipe()
    old.after_fork()
    with closing(SignalPipe()) as new:  # it gets the same descriptors
        new.wake()
        old.sleep(0.0)
        old.close()
        assert new.clear()
