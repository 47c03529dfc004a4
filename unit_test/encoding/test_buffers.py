"""A long message is collected with one copy at most, and its array uses the same memory."""

import gc
import weakref
from dataclasses import dataclass
from typing import Any

import numpy
import pytest

from libevrpc import RpcError
from libevrpc.encoding.buffers import SHARED_BYTES_MIN, new_buffer, place_in
from libevrpc.encoding.typed.codec import Codec
from libevrpc.errors import Errno
from libevrpc.net.pieces import Pieces, is_borrowed

MIB = 2**20
ARRAY = numpy.arange(MIB // 8, dtype="f8")
SIZE = ARRAY.nbytes


def collected(message, is_msgpack=True, step=3000):
    """Return a message after it has arrived in parts, in place where the buffer allows that."""
    buffer = new_buffer(len(message), is_msgpack)
    while (start := buffer.tell()) < len(message):
        data = message[start : start + step]
        if (place := place_in(buffer, step)) is not None:
            place[:] = data[: len(place)]
            data = place
        assert buffer.write(data) == len(data)
        del data, place
    return buffer.getvalue()


@pytest.mark.parametrize("size", [10, SHARED_BYTES_MIN + 1, MIB])
@pytest.mark.parametrize("is_msgpack", [False, True])
def test_a_message_arrives_as_bytes(size, is_msgpack):
    message = (bytes(range(251)) * (size // 251 + 1))[:size]
    found = collected(message, is_msgpack)
    assert (type(found), found) == (bytes, message)


def test_memory_follows_what_has_arrived_and_is_handed_over(memory_used):
    with memory_used() as memory:
        new_buffer(64 * MIB, True).write(bytes(100_000))
    assert memory.peak_bytes < MIB
    message = bytes(4 * MIB)
    with memory_used() as memory:
        collected(message)
    assert memory.peak_bytes < 4.2 * MIB


@pytest.mark.parametrize("before", range(16))
def test_an_array_is_aligned_in_its_message_and_shares_it(before):
    codec = Codec(tuple[str, numpy.ndarray])
    message = collected(codec.encode(("x" * before, ARRAY)), step=50_000)
    _, array = codec.decode(message)
    assert numpy.array_equal(array, ARRAY)
    assert array.flags.aligned
    assert array.flags.writeable
    assert numpy.shares_memory(array, numpy.frombuffer(message, "u1"))


def test_an_array_keeps_no_larger_message_alive():
    codec = Codec(list[numpy.ndarray])
    assert type(collected(codec.encode([ARRAY, ARRAY]))) is bytes
    message = collected(codec.encode([numpy.tile(ARRAY, 2), ARRAY[:-1]]))
    shared = [
        numpy.shares_memory(e, numpy.frombuffer(message, "u1")) for e in codec.decode(message)
    ]
    assert shared == [True, False]


def test_an_array_that_is_not_aligned_is_copied():
    codec = Codec(numpy.ndarray)
    message = collected(codec.encode(ARRAY))
    message.insert(0, 0x91)
    [array] = Codec(list[numpy.ndarray]).decode(bytearray(message))
    assert array.flags.aligned
    assert numpy.array_equal(array, ARRAY)


@dataclass
class Checked:
    values: numpy.ndarray

    def __post_init__(self):
        assert self.values.ndim == 1


def test_no_array_shares_a_message_that_is_read_twice_or_without_types():
    codec = Codec(Checked, errno=Errno.BAD_RESPONSE)
    message = collected(codec.encode_checked(Checked(ARRAY), 1001))
    values = codec.decode(message).values
    assert numpy.array_equal(values, ARRAY)
    assert not numpy.shares_memory(values, numpy.frombuffer(message, "u1"))
    assert type(Codec(Any).decode(message)["values"]["data"]) is bytearray


# -- sending ------------------------------------------------------------------------------------


def test_long_arrays_are_lent_and_give_the_same_bytes():
    codec = Codec(dict[str, list[numpy.ndarray]])
    value = {"a": [ARRAY, ARRAY[:5], ARRAY[::2]], "b": [ARRAY]}
    pieces = codec.lend(value)
    assert bytes(pieces) == codec.encode(value)
    borrowed = [part for part in pieces.parts if is_borrowed(part)]
    assert [numpy.shares_memory(each, ARRAY) for each in borrowed] == [True, False, True]
    assert codec.lend({"a": [ARRAY[:5]]}) == codec.encode({"a": [ARRAY[:5]]})


def test_a_lent_array_is_not_copied(memory_used):
    codec = Codec(dict[str, list[numpy.ndarray]])
    codec.lend({"a": [ARRAY]})  # fills the caches
    with memory_used() as memory:
        codec.lend({"a": [ARRAY]})
    assert memory.peak_bytes < SIZE / 8


def test_bytes_that_look_like_an_array_are_not_taken_for_one():
    codec = Codec(tuple[bytes, numpy.ndarray])
    value = Codec(numpy.ndarray).encode(ARRAY)[:100], ARRAY
    assert bytes(codec.lend(value)) == codec.encode(value)


def test_lending_reports_what_encoding_does():
    with pytest.raises(RpcError, match=r"\[1\]: .*an array of object"):
        Codec(list[numpy.ndarray]).lend([ARRAY, numpy.array([None])])


def test_an_argument_that_is_checked_on_a_copy_is_lent_too():
    assert type(lent := Codec(Checked).lend(Checked(ARRAY))) is Pieces
    assert bytes(lent) == Codec(Checked).encode(Checked(ARRAY))


def test_an_abandoned_message_in_a_cycle_is_collected_without_an_error():
    size = 2**20
    buffer = new_buffer(size, False)
    buffer.write(bytes(size // 2))
    cycle = [buffer, place_in(buffer, 10)]
    cycle.append(cycle)
    alive = weakref.ref(buffer)
    del buffer, cycle
    gc.collect()  # pytest turns an error in a finalizer into a failure
    assert alive() is None
