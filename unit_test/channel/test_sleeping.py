"""A long call on the main thread is interrupted even if no signal reaches that thread."""

import _thread
import select
import signal
import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from math import inf

import pytest

import libevrpc.grpc
from libevrpc import RpcClient
from libevrpc.channel import sleeping
from libevrpc.clock import monotonic_s
from unit_test.support.net import dead_address
from unit_test.support.rpc import WAIT_S, wait_until
from unit_test.support.streams import KINDS, message

pytestmark = pytest.mark.live


@pytest.fixture(params=[_thread.interrupt_main, signal.raise_signal])
def interrupted(request, monkeypatch):
    """Give a context manager whose block another thread interrupts after some steps of sleep."""
    monkeypatch.setattr(sleeping, "_MAIN_THREAD_STEP_S", 0.01)
    monkeypatch.setattr("libevrpc.channel.shared_reader._TURN_S", 0.01)
    monkeypatch.setattr("libevrpc.channel.heartbeats.IDLE_S", 10 * WAIT_S)
    readings = []

    def clock():
        readings.append(monotonic_s())
        return readings[-1]

    def interrupt():
        wait_until(lambda: len(readings) > 5)
        request.param(signal.SIGUSR1)  # raise(3) sends the signal to the calling thread

    @contextmanager
    def block():
        monkeypatch.setattr(sleeping, "monotonic_s", clock)
        with ThreadPoolExecutor(1) as pool:
            pool.submit(interrupt)
            with pytest.raises(KeyboardInterrupt):
                yield

    before = signal.signal(signal.SIGUSR1, signal.default_int_handler)
    yield block
    signal.signal(signal.SIGUSR1, before)


@pytest.mark.parametrize("reads", [True, False])
def test_a_call_that_waits_for_its_reply(interrupted, ends, reads):
    if reads:
        ends.connect()
    call = ends.call(2 * WAIT_S)
    with interrupted():
        ends.connection.run(call, b"x")
    assert isinstance(call.wakeup, sleeping.ReaderWakeup) == reads
    assert ends.in_flight == 0


@pytest.mark.parametrize("settings", [{"wire": "mprpc"}, {"hedge_after_s": 1.0}], ids=str)
def test_a_call_whose_reply_the_loop_reads(interrupted, settings):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        _, port = silent.getsockname()
        with RpcClient(f"127.0.0.1:{port}", **settings) as client, interrupted():
            client.stub(KINDS).One(message(), timeout_s=2 * WAIT_S, idempotent=True)


def test_a_call_that_waits_for_a_ready_server(interrupted):
    with libevrpc.grpc.channel(dead_address()) as channel, interrupted():
        channel.unary_unary("/Foo/Sum")(b"", 2 * WAIT_S, wait_for_ready=True)


@pytest.mark.virtual
def test_only_the_main_thread_sleeps_in_short_steps(world):
    steps_s = []

    def wait(timeout):
        steps_s.append(timeout)
        world.advance(timeout)
        return False

    assert not sleeping.sleep_until(wait, world.now_s + 1.25)
    assert not sleeping.sleep_until(wait, world.now_s - 1)
    assert steps_s == pytest.approx([0.5, 0.5, 0.25, 0], abs=0.001)
    assert sleeping.sleep_until(lambda timeout: True, inf)
    with ThreadPoolExecutor(1) as pool:
        longest_ms = pool.submit(sleeping.next_step_s, inf).result() * 1000
    assert 3_600_000 < longest_ms < 2**31


def test_a_closed_wakeup_does_not_wake_the_next_owner_of_its_descriptor():
    old = sleeping.ReaderWakeup()
    old.close()
    new = sleeping.ReaderWakeup()
    poll = select.poll()
    poll.register(new.fd, select.POLLIN)
    old.release()
    assert not poll.poll(0)
    new.release()
    assert poll.poll(0)
    new.close()
