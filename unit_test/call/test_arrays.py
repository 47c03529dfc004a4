"""Long arrays travel without copies, and a program may still change them as soon as before."""

import asyncio
import base64
import json
import threading

import numpy
import pytest
from numpy.typing import NDArray

from libevrpc import ContentType, RpcError, UsageError, service
from libevrpc.encoding.typed.codec import Codec
from libevrpc.encoding.values import VALUES_MAX

pytestmark = pytest.mark.virtual

MIB = 2**20


@service
class Arrays:
    def __init__(self):
        self.sums = []
        self.kept = ones()

    def total(self, array: numpy.ndarray) -> int:
        self.sums.append(int(array.sum()))
        return self.sums[-1]

    def doubled(self, array: numpy.ndarray) -> numpy.ndarray:
        array *= 2
        return array

    def next(self) -> numpy.ndarray:
        self.kept += 1
        return self.kept


def ones(size=2 * MIB):
    return numpy.ones(size // 4, "i4")


@pytest.fixture
def arrays(site):
    site.serve(made := Arrays(), workers=1)
    return made


@pytest.mark.parametrize(
    ("tls", "settings"),
    [
        (False, {}),
        pytest.param(True, {}, marks=pytest.mark.slow),
        pytest.param(False, {"compress": "gzip"}, marks=pytest.mark.slow),
        pytest.param(False, {"log_calls": True}, marks=pytest.mark.slow),
    ],
    ids=["plain", "tls", "compress", "log_calls"],
)
def test_an_array_arrives_and_can_be_written(site, arrays, tls, settings):
    proxy = site.client(**settings).proxy(Arrays, borrow_arrays=True)
    array = numpy.arange(MIB // 2, dtype="f4").reshape(-1, 8)
    for _ in range(2):  # the first request of a connection is not cut
        found = proxy.doubled(array)
        found += 1
        assert numpy.array_equal(found, 2 * array + 1)


@pytest.mark.parametrize("wire", ["prpc"])
def test_an_array_has_a_checksum(site, arrays):
    proxy = site.client(checksum=True).proxy(Arrays, borrow_arrays=True)
    assert proxy.total(ones()) == MIB // 2


@pytest.mark.slow
def test_both_ends_together_hold_one_copy_of_a_borrowed_argument(world, site, arrays, memory_used):
    world.link(site.served.address).bytes_per_s = 100 * MIB
    proxy = site.client().proxy(Arrays, borrow_arrays=True)
    array = ones(8 * MIB)
    proxy.total(array[:1])
    with memory_used() as memory:
        assert proxy.total(array) == len(array)
    assert memory.peak_bytes < 1.3 * array.nbytes


@pytest.mark.parametrize("wire", ["prpc"])
@pytest.mark.parametrize("eager", [False, True])
def test_an_array_may_change_after_its_call_has_timed_out(world, site, arrays, eager):
    world.link(site.served.address).bytes_per_s = MIB
    array, client = ones(), site.client(eager_requests=eager)
    with pytest.raises(RpcError, match="DEADLINE_EXCEEDED"):
        client.proxy(Arrays, timeout_s=0.5, borrow_arrays=True).total(array)
    array[:] = 0
    world.advance(3)
    # An eager client sends it in fragments, and drops the rest of them.
    assert arrays.sums == ([] if eager else [len(array)])


@pytest.mark.slow
def test_another_thread_may_change_an_array_that_is_not_borrowed(world, site, arrays):
    world.link(site.served.address).bytes_per_s = 4 * MIB
    client = site.client()
    array = ones()
    client.proxy(Arrays, borrow_arrays=True).total(array)  # its spec must not be used again
    threading.Timer(0.1, array.fill, [0]).start()
    assert client.proxy(Arrays).total(array) == len(array)
    assert not array.any()


def test_an_array_may_change_while_its_call_is_awaited(world, site, arrays):
    world.link(site.served.address).bytes_per_s = 4 * MIB
    array = ones()

    async def main():
        call = asyncio.ensure_future(site.async_client().proxy(Arrays).total(array))
        await asyncio.sleep(0.1)
        array[:] = 0
        return await call

    assert asyncio.run(main()) == len(array)


@pytest.mark.parametrize("wire", ["prpc"])
def test_an_asyncio_proxy_borrows_no_arrays(site, arrays):
    with pytest.raises(UsageError, match="borrow_arrays needs a blocking proxy"):
        site.async_client().proxy(Arrays, borrow_arrays=True)


@pytest.mark.slow
def test_a_result_may_change_once_its_handler_has_returned(world, site, arrays):
    world.link(site.served.address).bytes_per_s = 4 * MIB
    proxy = site.async_client().proxy(Arrays)

    async def main():
        return await asyncio.gather(proxy.next(), proxy.next())

    assert [set(each) for each in asyncio.run(main())] == [{2}, {3}]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("hint", "text", "expected"),
    [
        (numpy.ndarray, "[[1, 2], [3, 4]]", "int64"),
        (numpy.ndarray, "[1, 2.5]", "float64"),
        (numpy.ndarray, "[true]", "bool"),
        (numpy.ndarray, "[[], []]", "float64"),
        (NDArray[numpy.float32], "[[1, 2.5]]", "float32"),
        (NDArray[numpy.floating], "[1]", "float64"),
        (NDArray[numpy.float32 | numpy.uint8], "[255]", "uint8"),
        (NDArray[numpy.uint8], "[256]", "in the range of uint8"),
        (NDArray[numpy.uint8], "[-1]", "in the range of uint8"),
        (NDArray[numpy.float32], "[1e39]", "in the range of float32"),
        (NDArray[numpy.int32], "[1.5]", "an array of int32, got one of float64"),
        (NDArray[numpy.int32], "[true]", "an array of int32, got one of bool"),
        (numpy.ndarray[tuple[int, int], numpy.dtype[numpy.int8]], "[1]", "2 dimensions, got 1"),
        (numpy.ndarray, "[[1], [2, 3]]", "lists of equal length"),
        (numpy.ndarray, "[[1], 2]", "lists of one depth"),
        (numpy.ndarray, '[1, "2"]', "only numbers"),
        (numpy.ndarray, "[1, null]", "only numbers"),
        (numpy.ndarray, "[1, true]", "only numbers"),
        (numpy.ndarray, "[" * 65 + "]" * 65, "nested"),
    ],
)
def test_json_may_have_nested_lists_for_an_array(hint, text, expected):
    def read():
        return Codec(hint).decode(text.encode(), ContentType.JSON)

    if expected in ("int64", "float64", "bool", "float32", "uint8"):
        assert (read().dtype, read().tolist()) == (expected, json.loads(text))
    else:
        with pytest.raises(RpcError, match=expected):
            read()


def from_json(hint, value):
    return Codec(hint).decode(json.dumps(value).encode(), ContentType.JSON)


@pytest.mark.parametrize(
    ("dtype", "shape", "data", "problem"),
    [
        ("<i2", [3, 1], bytes(6), ""),
        ("<i2", [3, 1], bytes(4), "does not fit 4 bytes"),
        ("<i2", [3, 1], bytes(8), "does not fit 8 bytes"),
        ("<i2", [300], bytes(600), ""),
        ("|u1", [], bytes(1), ""),
        ("|u1", [1] * 32, bytes(1), ""),
        ("|u1", [1] * 65, bytes(1), "up to 64 lengths"),
        ("|u1", [-1], b"", "up to 64 lengths"),
        ("|u1", [VALUES_MAX, 0], b"", ""),
        ("|u1", [VALUES_MAX + 1, 0], b"", "does not fit 0 bytes"),
        (">U1", [1], (0x10FFFF).to_bytes(4), ""),
        (">U1", [1], (0x110000).to_bytes(4), "no Unicode text"),
        ("<U1", [0], b"", ""),
    ],
    ids=lambda each: str(each)[:20],
)
def test_the_shape_and_the_data_of_an_array_must_agree(dtype, shape, data, problem):
    value = {"dtype": dtype, "shape": shape, "data": base64.b64encode(data).decode()}
    if problem:
        with pytest.raises(RpcError, match=problem):
            from_json(numpy.ndarray, value)
    else:
        array = from_json(numpy.ndarray, value)
        assert (array.dtype.str, list(array.shape), array.tobytes()) == (dtype, shape, data)


def test_nested_lists_may_have_the_whole_range_of_their_type():
    assert from_json(NDArray[numpy.int8], [-128, 127]).tolist() == [-128, 127]
    assert from_json(NDArray[numpy.int8], []).dtype == "int8"
