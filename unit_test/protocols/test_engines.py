"""The engines of mprpc and TinyRPC without sockets, and what an engine does by default."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from libevrpc.errors import Errno, RpcError, StatusCode
from libevrpc.protocols.engine import ObjectShape
from libevrpc.protocols.events import Broken, GoAway, Head, MessageLimits, Request
from libevrpc.protocols.mprpc.client import MprpcClient, MprpcEncoder
from libevrpc.protocols.mprpc.codec import decode_header, encode_request
from libevrpc.protocols.tinyrpc.bodies import JSON
from libevrpc.protocols.tinyrpc.client import TinyClient, TinyEncoder
from libevrpc.protocols.tinyrpc.codec import STOPPING, Option
from libevrpc.protocols.tinyrpc.server import TinyServer
from unit_test.protocols.test_adapter_cuts import Lines
from unit_test.support.contexts import context_of

LIMITS = MessageLimits(body_bytes_max=10)
CALL = SimpleNamespace(correlation_id=7)


def test_an_engine_has_no_streams_metadata_or_notices_by_default():
    server, client = Lines(), MprpcClient(LIMITS, "little")
    request = Request(server, Head("a", "b"))
    assert server.accepts_messages(request)
    assert not server.send_headers(request, {"key": "value"}, 0)
    assert not any([server.greeted, server.go_away("idle"), server.time_out(), server.held_bytes])
    assert not any([client.has_room(1), client.close_stream(1, None, True), client.partial])
    assert client.expected_bytes() == client.stream_counts() == (0, 0)
    assert client.inflated(b"message") == client.deflated(1, b"message", 2) == b"message"
    assert not server.user_agent(request)
    assert not any([server.hold_requests(True), client.expected_place(), client.unsent_raw_bytes])
    assert not client.takes_early_messages(1)
    assert client.ready
    assert not any([client.takes_frames, client.unread_replies, client.unconfirmed_bytes()])
    assert (client.handshake_error(1.0), client.ping(None)) == ("", b"")


@pytest.mark.parametrize(
    ("order", "pieces", "expected"),
    [
        ("little", [b"12345", b"67890", b""], b"1234567890"),
        ("little", [b""], b""),
        ("little", [b"12345", b"678901"], "reply of over 10 bytes, limit 10"),
        ("big", [b"\0\0", b"\0\x02a", b"b"], b"ab"),
        ("big", [b"\0\0\0\x01ab"], "6 bytes came for a reply of 1"),
        ("big", [b"\0\0\0\x0b"], "reply of 11 bytes, limit 10"),
    ],
)
def test_an_mprpc_reply_ends_with_its_connection_or_at_its_length(order, pieces, expected):
    client = MprpcClient(LIMITS, order)
    prepared = MprpcEncoder("a.B", "C", order).encode(7, b"args", 5, None, None)
    assert client.request(CALL, prepared) == encode_request("B", "C", b"args", order)
    for piece in pieces:
        assert client.take_events() == []
        client.receive(piece)
    [event] = client.take_events()
    if isinstance(event, Broken):
        assert str(event.error) == expected
    else:
        assert (event.correlation_id, event.payload) == (7, expected)


def test_an_mprpc_header_needs_its_size_first():
    assert decode_header(bytearray(3), "little", 10) is None


def tiny_request(argument, **context):
    """Return a TinyRPC client and the request that a server has read from it."""
    client = TinyClient(MessageLimits(), "tinyrpc", Option(JSON), http=False)
    server = TinyServer("tinyrpc", replace(context_of(MessageLimits()), **context), b"")
    server.receive(*client.data_to_send())
    client.receive(*server.data_to_send())
    server.receive(client.request(CALL, TinyEncoder("a.B").encode(7, argument, 5, None, None)))
    return client, server.take_events()[-1]


@pytest.mark.parametrize(
    ("error", "text"),
    [
        (RpcError.from_errno(Errno.NO_METHOD, "of another server"), "of another server"),
        (RpcError(StatusCode.ABORTED, STOPPING), f"ABORTED: {STOPPING}"),
    ],
)
def test_a_handler_s_error_is_not_taken_for_one_of_the_tinyrpc_server(error, text):
    client, request = tiny_request(b"1\n", find_method=lambda *_: object())
    request.engine.respond(request, error)
    client.receive(*request.engine.data_to_send())
    [reply] = client.take_events()
    assert (reply.error_code, reply.error_text) == (Errno.INTERNAL, text)


def test_a_notice_in_the_read_that_ends_the_handshake_is_reported_with_the_next_one():
    client = TinyClient(MessageLimits(), "tinyrpc", Option(JSON), http=False)
    server = TinyServer("tinyrpc", context_of(MessageLimits()), b"")
    server.receive(*client.data_to_send())
    assert server.go_away("idle")
    client.receive(b"".join(server.data_to_send()))
    assert (client.ready, client.take_events()) == (True, [])
    client.receive(b"{")
    assert client.take_events()[0] == GoAway(stale=True)


def test_json_arguments_of_tinyrpc_get_their_bytes_back():
    _, request = tiny_request(b'"AAE="\n')
    converter = SimpleNamespace(from_json=lambda positional, keywords: ("converted", positional))
    entry = SimpleNamespace(shape=ObjectShape(("data",), True, byte_arguments=converter))
    assert request.engine.decode(entry, request) == ("converted", ["AAE="])
