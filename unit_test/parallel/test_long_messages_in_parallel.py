"""No two threads change the counter that the slices of one `memoryview` share; see `slice_of`."""

import gc
import socket
import sys
from collections import deque

import pytest

from libevrpc.encoding.buffers import SHARED_BYTES_MIN, new_buffer, place_in
from libevrpc.net import pieces
from libevrpc.net.pieces import Pieces, is_borrowed, move_parts, slice_of
from libevrpc.net.transport import Transport
from unit_test.support.threads import on_threads

STEPS = 25_000


@pytest.mark.slow
def test_threads_cut_the_parts_of_one_message():
    def first_bytes(_):
        taken = []
        move_parts(deque(rest), 2, taken)
        return b"".join(taken)

    rest = deque([memoryview(b"abcdef")])
    move_parts(rest, 1, [])
    assert set(on_threads(first_bytes, STEPS)) == {b"bc"}


@pytest.mark.slow
def test_threads_begin_long_messages_on_different_connections():
    places = on_threads(lambda _: place_in(new_buffer(2 * SHARED_BYTES_MIN, False), 1), STEPS)
    assert set(places) == {None}


def test_the_thread_that_reads_into_a_place_releases_it():
    near, far = socket.socketpair()
    with near, far:
        transport = Transport(near, None, peer="peer", unsent_bytes_max=9, unsent_pause_bytes=9)
        transport.expect(4, 0, place := memoryview(bytearray(4)))
        far.send(b"ab")
        assert transport.receive() == b"ab"
        with pytest.raises(ValueError, match="released"):
            len(place)


@pytest.mark.parametrize("is_free_threaded", [False, True])
@pytest.mark.parametrize("whole", [b"abcdef", memoryview(b"abcdef"), bytearray(b"abcdef")])
def test_slices_of_slices_keep_their_bytes_and_their_owner(monkeypatch, is_free_threaded, whole):
    monkeypatch.setattr(pieces, "IS_FREE_THREADED", is_free_threaded)
    is_mutable = isinstance(whole, bytearray)
    middle = slice_of(memoryview(whole) if is_mutable else whole, 1, 5)
    message = Pieces(slice_of(middle, 2), slice_of(middle, 1, 99), slice_of(middle, 4))
    assert (bytes(message), len(message)) == (b"decde", 5)
    assert {is_borrowed(each) for each in message.parts} == {is_mutable}


def test_a_place_may_outlive_its_buffer_in_a_garbage_cycle(monkeypatch):
    reported = []
    monkeypatch.setattr(sys, "unraisablehook", reported.append)
    buffer = new_buffer(4 * 2**20, False)
    buffer.write(bytes(2**21))
    closed_transport = [place_in(buffer, 100)]
    assert len(closed_transport[0]) == 100
    closed_transport.append(closed_transport)
    del buffer, closed_transport
    gc.collect()
    assert reported == []
