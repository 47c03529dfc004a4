"""The windows that an end of gRPC gives: raised for long messages, and lowered within bounds."""

from types import SimpleNamespace

import pytest

from libevrpc.net.pieces import Pieces
from libevrpc.protocols.arrival import ArrivalLimit
from libevrpc.protocols.engine import RequestExtras
from libevrpc.protocols.events import RESPONSE_STREAM, Message, MessageLimits, Reply, Request
from libevrpc.protocols.grpc.client import GrpcClient, GrpcEncoder
from libevrpc.protocols.grpc.messages import PREFIX
from libevrpc.protocols.http2.connection import CONNECTION_WINDOW_BYTES, WINDOW_BYTES
from libevrpc.protocols.http2.frames import (
    ACK,
    DATA,
    END_HEADERS,
    END_STREAM,
    HEADERS,
    INITIAL_WINDOW_SIZE,
    RST_STREAM,
    SETTING,
    SETTINGS,
    WINDOW_UPDATE,
    frame,
)
from libevrpc.protocols.http2.hpack import encode_fields
from unit_test.protocols.http2.test_http2_rules import MANY, request_frames, server_engine, settings
from unit_test.support.http2 import Wire

MIB = 2**20
PART = bytes(MIB)


@pytest.fixture
def wire():
    return Wire(server_engine(limits=MessageLimits()))


def begun(number, size, more=None):
    return request_frames(number, more, PREFIX.pack(0, size), False)


def initial_windows(wire):
    found = [dict(SETTING.iter_unpack(payload)) for _, payload in wire.of(SETTINGS)]
    return [each[INITIAL_WINDOW_SIZE] for each in found if INITIAL_WINDOW_SIZE in each]


def granted(wire, number):
    return sum(int.from_bytes(size) for each, size in wire.of(WINDOW_UPDATE) if each == number)


def test_a_long_message_raises_the_initial_window_for_the_next_ones(wire):
    assert initial_windows(wire.feed(begun(1, 3 * MIB))) == [6 * MIB]
    assert not wire.feed(begun(3, 5 * MIB), *[frame(DATA, 0, 3, PART)] * 5).of(SETTINGS)
    assert len(wire.feed(frame(DATA, END_STREAM, 3)).of(Request)) == 1
    assert initial_windows(wire.feed(begun(5, 40 * MIB))) == [32 * MIB]
    assert granted(wire, 5) >= 8 * MIB


def test_a_stream_of_messages_lowers_it_and_long_messages_go_on(wire):
    wire.feed(begun(1, 3 * MIB), frame(DATA, 0, 1, PART))
    assert initial_windows(wire.feed(request_frames(3, MANY, None, False))) == [WINDOW_BYTES]
    assert granted(wire, 1) >= 3 * MIB
    assert not initial_windows(wire.feed(begun(5, 8 * MIB)))
    assert granted(wire, 5) >= 8 * MIB


def test_too_many_long_messages_lower_it(wire):
    wire.feed(begun(1, 60 * MIB), begun(3, 60 * MIB))
    assert initial_windows(wire.feed(begun(5, 60 * MIB))) == [WINDOW_BYTES]
    assert not granted(wire, 5)


def test_a_message_without_room_gets_no_memory_ahead(wire):
    wire.feed(begun(1, 60 * MIB), begun(3, 60 * MIB), begun(5, 15 * MIB))
    wire.feed(frame(DATA, 0, 5, PART[:250_000])[:-1])
    assert wire.engine.expected_place() is None


def test_the_larger_window_counts_only_for_what_was_on_its_way(wire):
    message = frame(DATA, 0, 3, PREFIX.pack(0, MIB - 5) + PART[5:])
    wire.feed(begun(1, 16 * MIB), request_frames(3, MANY, None, False))
    for _ in range(CONNECTION_WINDOW_BYTES // MIB):
        assert not wire.feed(message).errors()
    assert wire.feed(message).errors() == {3: "FLOW_CONTROL_ERROR"}


def test_held_requests_get_only_the_rest_of_the_connection_window(wire):
    wire.feed(begun(1, 60 * MIB), begun(3, 60 * MIB))
    assert wire.engine.hold_requests(True)
    assert not granted(wire.feed(*[frame(DATA, 0, 1, PART)] * 40), 0)
    for now_s in (0, 99):
        assert not wire.step(wire.engine.expire_streams, now_s, ArrivalLimit(9), 9).sent
    assert granted(wire.step(wire.engine.hold_requests, False), 0) >= 40 * MIB
    wire.engine.hold_requests(True)
    wire.feed(frame(RST_STREAM, 0, 1, bytes(4)))
    assert wire.feed(*[frame(DATA, 0, 1, PART)] * 65).errors() == {0: "FLOW_CONTROL_ERROR"}


def test_the_progress_of_one_request_counts_for_those_that_wait_for_their_turn(wire):
    limit = ArrivalLimit(30, 2**16)
    wire.feed(begun(1, 8 * MIB), begun(3, 8 * MIB))
    for now_s in (0, 40, 80):
        wire.feed(frame(DATA, 0, 1, PART))
        assert not wire.step(wire.engine.expire_streams, now_s, limit, 30).events
    assert len(wire.step(wire.engine.expire_streams, 110, limit, 30).events) == 2


def test_a_long_message_is_read_into_its_place(wire):
    data = frame(DATA, END_STREAM, 1, bytes(range(256)) * 4096)
    wire.feed(begun(1, MIB), data[:100_000])
    place = wire.engine.expected_place()
    place[:] = data[100_000:-1]
    wire.feed(place)
    del place
    assert wire.engine.expected_place() is None
    assert wire.feed(data[-1:]).of(Request)[0].payload == data[9:]
    assert wire.feed(frame(RST_STREAM, 0, 1, bytes(4))).engine.expected_place() is None


def test_a_reader_measures_the_round_trip_and_frees_its_window(clock):
    wire = Wire(server_engine(limits=MessageLimits(), clock=clock))
    wire.feed(frame(SETTINGS, ACK, 0), request_frames(1, MANY, None, False))
    wire.engine.windows.round_trip_s = 1
    message = PREFIX.pack(0, 2**16) + bytes(2**16)
    assert len(wire.feed(frame(DATA, 0, 1, message * 3)).of(Message)) == 3
    assert wire.step(wire.engine.consumed, 1, 2**16).of(SETTINGS) == [(0, b"")]
    wire.step(lambda: [wire.engine.consumed(1, 2**16) for _ in range(2)])
    window = wire.engine.open_streams[1].window
    assert window.grown_bytes > WINDOW_BYTES
    clock.advance(0.25)
    for _ in range(2):  # the second answer is to no frame
        assert wire.feed(frame(SETTINGS, ACK, 0)).engine.windows.round_trip_s == 0.25
    wire.feed(frame(RST_STREAM, 0, 1, bytes(4)))
    assert window.grown_bytes == 0


def test_unanswered_settings_take_no_memory(wire):
    for _ in range(100):
        wire.engine.send_settings({})
    assert len(wire.engine._settings_sent_s) == 16  # noqa: SLF001


# -- the client ---------------------------------------------------------------------------------


def client_after(payload=b"", extras=None):
    wire = Wire(GrpcClient(MessageLimits(), ("http", "a"), bytes, lambda: 0.0), settings())
    call = SimpleNamespace(correlation_id=7, deadline_s=9.0)
    prepared = GrpcEncoder("a.B", "C", 0).encode(7, payload, 9000, None, extras)
    return wire.step(wire.engine.request, call, prepared)


def whole_response(wire):
    """Send 3 MiB as brpc does: in one read here, so that no window can have opened before."""
    head = encode_fields([(":status", "200"), ("content-type", "application/grpc")])
    messages = frame(DATA, 0, 1, PREFIX.pack(0, 3 * MIB) + PART * 3)
    trailers = frame(HEADERS, END_HEADERS | END_STREAM, 1, encode_fields([("grpc-status", "0")]))
    return wire.feed(frame(HEADERS, END_HEADERS, 1, head) + messages + trailers).of(Reply)[0]


def test_a_server_may_ignore_the_window_for_a_single_response_only():
    assert whole_response(client_after()).payload == PART * 3
    stream = client_after(extras=RequestExtras(streams=RESPONSE_STREAM))
    assert "exceeds the window" in whole_response(stream).error_text


def test_a_request_may_have_parts():
    wire = client_after(Pieces(b"ab", memoryview(bytes(5000))))
    assert wire.of(DATA) == [(1, PREFIX.pack(0, 5002) + b"ab" + bytes(5000))]
