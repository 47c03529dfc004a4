"""Stock gRPC clients send JSON to objects, although they can only name `application/grpc`."""

import json
from collections.abc import Iterator
from contextlib import closing

import grpc
import pytest

import libevrpc
from libevrpc import testing
from unit_test.support.http2 import Peer
from unit_test.support.rpc import WAIT_S, Raw

pytestmark = pytest.mark.live

JSON = (lambda value: json.dumps(value).encode()), json.loads


class Plain:
    def double(self, text: str) -> str:
        return 2 * text

    def count(self, end: int) -> Iterator[int]:
        yield from range(end)


@libevrpc.service
class Typed(Plain):
    def total(self, numbers: Iterator[int], start: int) -> int:
        return sum(numbers, start)

    def negate(self, numbers: Iterator[int]) -> Iterator[int]:
        yield from (-each for each in numbers)


@pytest.mark.parametrize("compression", [None, grpc.Compression.Gzip])
def test_grpcio_makes_every_kind_of_call(compression):
    def call(kind, path, request, codec=JSON):
        return getattr(channel, kind)(path, *codec)(request, WAIT_S, compression=compression)

    with (
        testing.serve(Plain(), Typed()) as served,
        grpc.insecure_channel(served.address) as channel,
    ):
        for name in ("Plain", "Typed"):
            assert call("unary_unary", f"/{name}/double", {"text": "é" * 500}) == "é" * 1000
            assert list(call("unary_stream", f"/{name}/count", [2])) == [0, 1]
            for protobuf in (b"", b"\x0a\x01a"):
                with pytest.raises(grpc.RpcError, match="INVALID_ARGUMENT"):
                    call("unary_unary", f"/{name}/double", protobuf, ())
        assert call("stream_unary", "/Typed/total", iter([{"start": 1}, [2], [3]])) == 6
        assert list(call("stream_stream", "/Typed/negate", iter([{}, [2], [3]]))) == [-2, -3]


@pytest.mark.parametrize("media_type", ["application/grpc", "application/grpc+json"])
def test_the_response_has_the_content_type_of_the_request(media_type):
    message = b'\0\0\0\0\5["a"]'
    with testing.serve(Typed()) as served, closing(Peer(Raw(served.address).sock)) as peer:
        peer.begin("POST", "/Typed/double", {"content-type": media_type}, message)
        _, headers, body = peer.answer()
        assert (headers["content-type"], body[5:]) == (media_type, b'"aa"')
        peer.call(message, {":path": "/Typed/double", "content-type": "application/grpc+proto"})
        assert peer.status().code.name == "INVALID_ARGUMENT"
