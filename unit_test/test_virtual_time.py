"""The fixture `world` keeps its promises, on which the tests in virtual time rely."""

import asyncio
import queue
import select
import socket
import threading
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress

import pytest

from unit_test.support.net import dead_address
from unit_test.support.rpc import Raw, request
from unit_test.support.virtual.scheduler import Hang

pytestmark = pytest.mark.virtual


@pytest.fixture
def wired(world):
    """Give the two sockets of a connection, and its link."""
    with socket.create_server(("127.0.0.1", 7)) as listener:
        near = socket.create_connection(("127.0.0.1", 7), timeout=100)
        far, peer = listener.accept()
    far.settimeout(100)
    with near, far:
        assert (peer, near.getpeername()) == (near.getsockname(), far.getsockname())
        yield near, far, world.link("127.0.0.1:7")


@pytest.mark.parametrize(
    "wait",
    [
        lambda span_s: threading.Event().wait(span_s),
        lambda span_s: threading.Semaphore(0).acquire(timeout=span_s),
        lambda span_s: queue.SimpleQueue().get(timeout=span_s),
        lambda span_s: Future().result(span_s),
        lambda span_s: select.poll().poll(span_s * 1000),
        lambda span_s: asyncio.run(asyncio.sleep(span_s)),
    ],
)
def test_a_wait_advances_the_clock(world, wait):
    with world.takes(3000), suppress(queue.Empty, TimeoutError):
        wait(3000)


def test_threads_run_one_at_a_time_in_the_order_of_their_times(world):
    order = []
    for after_s in (30, 10, 0, 20):
        threading.Timer(after_s, order.append, [after_s]).start()
    assert order == []
    world.advance(25)
    assert order == [0, 10, 20]


def test_a_wait_without_an_end_fails_the_test():
    with pytest.raises(Hang):
        threading.Event().wait()


def test_a_link_has_a_delay_and_a_rate(world, wired):
    near, far, link = wired
    link.delay_s = 0.25
    link.bytes_per_s = 1e6
    data = bytes(range(250)) * 8000
    with ThreadPoolExecutor() as pool, far.makefile("rb") as reader, world.takes(2.25):
        pool.submit(near.sendall, data)
        assert reader.read(len(data)) == data


def test_a_cut_holds_back_bytes_and_their_end_until_it_is_mended(wired):
    near, far, link = wired
    link.cut()
    near.sendall(b"late")
    near.close()
    with pytest.raises(TimeoutError):
        far.recv(9)
    with pytest.raises(TimeoutError):
        Raw("127.0.0.1:7")
    link.mend()
    assert [far.recv(9), far.recv(9)] == [b"late", b""]


def test_a_disconnect_loses_what_is_on_its_way(world, wired):
    near, far, link = wired
    link.delay_s = 2
    near.sendall(b"lost")
    world.advance(1)
    link.disconnect()
    assert [near.recv(9), far.recv(9)] == [b"", b""]


def test_a_sender_waits_for_its_reader_and_fails_once_that_has_closed(wired):
    near, far, _ = wired
    with pytest.raises(TimeoutError):
        near.sendall(bytes(8 << 20))
    far.close()
    with pytest.raises(BrokenPipeError):
        near.sendall(bytes(8 << 20))


def test_a_mistaken_link_or_attribute_is_an_error(world, serving):
    with pytest.raises(AssertionError, match="no server has listened"):
        world.link("127.0.0.1:0")
    with pytest.raises(AttributeError):
        world.link(serving.address).delay = 1


def test_an_address_without_a_listener_refuses():
    with pytest.raises(ConnectionRefusedError):
        Raw(dead_address())


@pytest.mark.parametrize("wire", ["prpc", "grpc", "mprpc"])
def test_a_call_takes_one_round_trip(world, serving, wire):
    world.link(serving.address).delay_s = 0.04
    echo = serving.echo(wire=wire)
    echo(request("connects"))
    with world.takes(0.16 if wire == "mprpc" else 0.08):  # mprpc connects for each call
        assert echo(request("x")).response == "x"


def test_the_manual_executor_runs_calls_in_any_order(serving, executor):
    echo = serving.echo()
    futures = [echo.future(request(text)) for text in "abc"]
    assert executor.waiting == 3
    executor.run(2)
    executor.run()
    assert [each.done() for each in futures] == [True, False, True]
    assert serving.handler.calls == ["c", "a"]
