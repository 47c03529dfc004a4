"""Valid messages of each protocol, which the fuzzer damages."""

import zlib
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

from libevrpc.encoding.objects import encode_arguments
from libevrpc.gen.rpc_meta_pb2 import RpcMeta, RpcRequestMeta, StreamFrameMeta
from libevrpc.protocols.events import UNARY
from libevrpc.protocols.mprpc.codec import encode_request as encode_mprpc
from libevrpc.protocols.prpc.codec import (
    HEADER,
    MAGIC,
    encode_error,
    encode_reply,
    encode_stream_frame,
    stream_settings,
    write_fields,
)
from libevrpc.protocols.prpc.codec import encode_request as encode_prpc
from libevrpc.protocols.tinyrpc.bodies import CODECS, GOB
from libevrpc.protocols.tinyrpc.codec import ClientCodec, Dialect, Option

__all__ = ["BODY", "SEEDS"]

SERVICE = "echo.EchoService"
BODY = b"\x0a\x05hello"
"""An EchoRequest."""
_JSON = b'{"request": "hello"}'
_ADD = {"numbers": 2}
_NESTED = SimpleNamespace(
    Num1=-1,
    Names=["a", ""],
    Shares={"x": 0.5},
    Raw=b"\0\xff",
    Inner=SimpleNamespace(Flag=True, Deep=[[1], [2]]),
    Mixed=[1, "a", None, [2]],
)
"""What gob has types for."""


def _prpc() -> list[bytes]:
    calls: list[dict[str, Any]] = [
        {},
        {"attachment": b"raw" * 9, "log_id": 7},
        {"user_fields": {"key": "value", "evrpc-hello": "version=1;client_timeout_ms=30000"}},
        {"user_fields": {"evrpc-oneway": "1"}},
        {"user_fields": {"key": "value", "grün": ""}, "attachment": b"raw", "content_type": 1},
        {"compress_type": 2},
        {"content_type": 2},
    ]
    echoes = [
        encode_prpc(SERVICE, "Echo", number, BODY, timeout_ms=500, **more)
        for number, more in enumerate(calls)
    ]
    for kind in (1, 1001):
        body = encode_arguments((1, 2.5), {"scale": 3}, kind)
        echoes.append(encode_prpc("Foo", "add", 9, body, timeout_ms=500, content_type=kind))
    for method in ("Ping", "Cancel", "Describe"):
        echoes.append(encode_prpc("evrpc.Internal", method, 4, b"", timeout_ms=500))
    replies = [
        encode_reply(300, BODY),
        encode_reply(7, BODY, attachment=b"raw", content_type=1001, user_fields={"key": "value"}),
        encode_error(8, 2004, "full", {"grpc-status": "8"}),
    ]
    return [*map(bytes, echoes + replies), *_brpc(), b"STRM\0\0\0\x08\0\0\0\0\0\0\0\0"]


def _brpc() -> list[bytes]:
    """Return frames as brpc writes them: with trace ids, a request_id, and fields that are zero."""

    def frame(first: bytes, body: bytes, **fields: Any) -> bytes:
        meta = RpcMeta(correlation_id=1 << 32 | 2, compress_type=0, content_type=0, **fields)
        encoded = first + meta.SerializeToString() + b"\x58\x00\x62\x00"  # no checksum
        return HEADER.pack(MAGIC, len(encoded) + len(body), len(encoded)) + encoded + body

    names = RpcRequestMeta(service_name=SERVICE.encode(), method_name=b"Echo", log_id=-7)
    names.trace_id, names.span_id, names.parent_span_id = 1 << 62, -2, 3
    # Our .proto does not declare request_id, field 7. The time-out follows it.
    call = names.SerializeToString() + b"\x3a\x0cx-request-id" + b"\x40\xf4\x03"
    request, success = bytes([0x0A, len(call)]) + call, b"\x12\x02\x08\x00"
    metadata = write_fields({"key": "value"})
    data = encode_stream_frame(StreamFrameMeta(stream_id=0, source_stream_id=0, frame_type=3), BODY)
    return [
        frame(request, BODY),
        frame(request, BODY + b"raw", attachment_size=3, user_fields=metadata),
        frame(success, BODY + b"raw", attachment_size=3),
        frame(request, BODY, stream_settings=stream_settings(0, UNARY)) + bytes(data),
    ]


def _mprpc() -> list[bytes]:
    return [
        encode_mprpc("EchoService", "Echo", BODY),
        encode_mprpc("EchoService", "Other", BODY),
        encode_mprpc("EchoService", "Echo", b""),
    ]


def _mprpc_be() -> list[bytes]:
    return [encode_mprpc("EchoService", "Echo", BODY, "big")]


def _grpc() -> list[bytes]:
    from h2.connection import H2Connection

    def calls(path: str, body: bytes, *more: tuple[str, str], reset: bool = False) -> bytes:
        client = H2Connection()
        client.initiate_connection()
        head = {":method": "POST", ":scheme": "http", ":authority": "a", ":path": path}
        head |= {"content-type": "application/grpc", "grpc-timeout": "1S", **dict(more)}
        data = bytes(["grpc-encoding" in head]) + len(body).to_bytes(4) + body
        for number in (1, 3):
            client.send_headers(number, head.items(), priority_weight=number)
            client.send_data(number, data[:3], pad_length=2)
            client.increment_flow_control_window(100, number)
            client.send_data(number, data[3:], end_stream=True)
        client.ping(bytes(8))
        if reset:
            client.reset_stream(1)
            client.close_connection()
        return client.data_to_send()

    echo = "/echo.EchoService/Echo"
    return [
        calls(echo, BODY, ("key-bin", "AAE")),
        calls(echo, BODY, reset=True),
        calls(echo, zlib.compress(BODY), ("grpc-encoding", "deflate")),
        calls("/Foo/add", b"[1,2]", ("content-type", "application/grpc+json")),
        calls("/Foo/add", b"[1,2]", ("content-type", "application/json"), ("content-length", "10")),
        calls("/health", b"", ("content-type", "text/plain"), (":method", "GET")),
        calls("/grpc.health.v1.Health/Watch", b"\x0a\x03Foo"),
        calls(
            "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo", b'"\x10echo.EchoService'
        ),
    ]


def _http() -> list[bytes]:
    post = b"POST /echo.EchoService/Echo HTTP/1.1\r\nHost: a\r\nContent-Type: application/json\r\n"
    chunks = b"5\r\n" + _JSON[:5] + b"\r\n%x;x=y\r\n" % (len(_JSON) - 5) + _JSON[5:] + b"\r\n0\r\n"
    proto = post.replace(b"application/json", b"application/x-protobuf")
    return [
        post + b"Content-Length: %d\r\n\r\n" % len(_JSON) + _JSON,
        post + b"Transfer-Encoding: chunked\r\n\r\n" + chunks + b"X-Trailer: 1\r\n\r\n",
        proto + b"Content-Length: %d\r\n\r\n" % len(BODY) + BODY,
        post + b"Expect: 100-continue\r\nContent-Length: %d\r\n\r\n" % len(_JSON) + _JSON,
        b"GET /health HTTP/1.1\r\nHost: a\r\n\r\n",
        b"GET /debug/services HTTP/1.0\r\n\r\n",
        b"GET /rpcz?filter=a%20b HTTP/1.1\r\nHost: localhost\r\nAccept: text/html\r\n\r\n",
        b"OPTIONS * HTTP/1.1\r\nHost: a\r\n\r\n",
        b"POST /Foo/add HTTP/1.1\r\nHost: a\r\nContent-Type: application/json\r\n"
        b"grpc-timeout: 100m\r\nContent-Length: 5\r\n\r\n[1,2]",
        b"CONNECT /_tinyrpc_ HTTP/1.0\n\n" + _tiny("tinyrpc", GOB),
    ]


def _tiny(dialect: Dialect, codec: str) -> bytes:
    option = Option(codec, handle_timeout_ns=500_000_000)
    stream = ClientCodec(dialect, option, 1 << 20)
    sent = stream.hello()
    if not stream.ready:
        stream.feed(option.encode())  # as if the server had answered
    for seq, (method, argument) in enumerate(
        (
            ("Foo.add", 3),
            ("Foo.Sum", _ADD),
            ("Foo.none", "text"),
            ("Nobody.Echo", [1, 2]),
            ("Foo.Sum", _NESTED),
            ("Foo.same", _NESTED),
        ),
        1,
    ):
        sent += stream.request(method, seq, stream.encode_body(argument))
    return sent


def _tinyrpc() -> list[bytes]:
    dialects: tuple[Dialect, ...] = ("tinyrpc", "geerpc")
    return [_tiny(dialect, codec) for dialect in dialects for codec in CODECS]


SEEDS: dict[str, Callable[[], list[bytes]]] = {
    "prpc": _prpc,
    "mprpc": _mprpc,
    "mprpc-be": _mprpc_be,
    "http": _http,
    "grpc": _grpc,
    "tinyrpc": _tinyrpc,
}
"""Protocol -> streams of its clients, each as the beginning of a connection."""
