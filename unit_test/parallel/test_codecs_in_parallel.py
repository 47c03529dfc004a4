"""A stress test of all C that runs without the GIL: threads use it at once, and keep starting."""

import threading
from concurrent.futures import ThreadPoolExecutor

import hpack
import pytest

from libevrpc import native
from libevrpc.protocols.events import MessageLimits
from libevrpc.protocols.http2.hpack import HeaderDecoder
from libevrpc.protocols.prpc.codec import PrpcDecoder, PrpcEncoder
from unit_test.support.rpc import WAIT_S, request

pytestmark = [
    pytest.mark.live,
    pytest.mark.skipif(not native.IN_USE, reason=f"data plane: {native.DESCRIPTION}"),
]
THREADS = 4


def stress(work, rounds):
    """Run `work` on new threads in each round, since each thread looks its names up anew."""
    barrier = threading.Barrier(THREADS)
    for _ in range(rounds):
        with ThreadPoolExecutor(THREADS) as pool:
            list(pool.map(lambda n: (barrier.wait(WAIT_S), work(n)), range(THREADS)))


@pytest.mark.slow
def test_requests_keep_their_own_names_while_the_shared_heads_are_replaced():
    def cut(number):
        decoder = PrpcDecoder("server", MessageLimits())
        for _ in range(60):
            events = []
            decoder.cut(streams[number], 0, events)
            assert [each.head.name for each in events] == names[number]
        assert len(decoder.reply_frame(events[0], b"a")) > 12

    # Each pair of letters adds the same to the hash of C, so all names compete for one place.
    methods = ["Aa", "BB", "C#"]
    names = [[("S", methods[(n + at // 2) % 3]) for at in range(600)] for n in range(THREADS)]
    frames = {each: PrpcEncoder("S", each).encode(1, b"a", 5, {"k": "v"}, None) for each in methods}
    streams = [b"".join(frames[method] for _, method in each) for each in names]
    stress(cut, rounds=5)


def test_metadata_is_encoded_whole_while_another_thread_changes_it():
    shared, encoder = {}, PrpcEncoder("S", "M")

    def work(number):
        decoder = PrpcDecoder("server", MessageLimits())
        for step in range(5000):
            if number % 2:
                shared.clear()
                shared.update({f"key{each}": f"é{step}" for each in range(8)})
            else:
                (read,) = decoder.receive_data(encoder.encode(1, b"", 5, shared, None))
                fields = read.user_fields or {}
                assert (len(fields), len(set(fields.values()))) in ((0, 0), (8, 1))

    stress(work, rounds=2)


def test_header_blocks_are_decoded_alike_on_all_threads():
    fields = [(":path", "/shop.Stock/Count"), ("x-id", "0af7651916cd43dd8448eb211c80319c")]
    block = hpack.Encoder().encode(fields, huffman=True)

    def decode(_):
        assert all(HeaderDecoder(4096).decode(block) == fields for _ in range(50))

    stress(decode, rounds=40)


@pytest.mark.slow
@pytest.mark.parametrize("wire", ["prpc", "grpc"])
def test_threads_that_share_connections_get_their_own_replies(serve, wire):
    serving = serve(threads=2)
    echoes = [serving.echo(wire=wire) for _ in range(2)]

    def call(number):
        for step in range(100):
            text = f"{number} {step}"
            assert echoes[number % 2](request(text), metadata={"x-id": text}).response == text

    stress(call, rounds=3)
