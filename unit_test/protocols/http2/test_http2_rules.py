"""The rules of RFC 9113, frame by frame: which faults end a stream, and which the connection."""

from types import SimpleNamespace

import hpack
import pytest
from fuzz.oracle.conversations import LIMITS, server_engine

from libevrpc.errors import Errno, RpcError, StatusCode
from libevrpc.net.pieces import UNSENT, Pieces
from libevrpc.protocols.arrival import ArrivalLimit
from libevrpc.protocols.engine import RequestExtras
from libevrpc.protocols.events import (
    BOTH_STREAMS,
    Broken,
    Cancelled,
    Headers,
    Message,
    MessageLimits,
    Rejected,
    Reply,
    Request,
    StreamClosed,
    Writable,
)
from libevrpc.protocols.grpc.client import GrpcClient, GrpcEncoder
from libevrpc.protocols.grpc.flow import LONG_MESSAGES_MAX
from libevrpc.protocols.grpc.messages import PREFIX
from libevrpc.protocols.http2.connection import (
    CONNECTION_WINDOW_BYTES,
    FRAME_BYTES_MAX,
    WINDOW_BYTES,
)
from libevrpc.protocols.http2.frames import (
    ACK,
    CONTINUATION,
    DATA,
    END_HEADERS,
    END_STREAM,
    GOAWAY,
    HAS_PRIORITY,
    HEADER,
    HEADERS,
    NUMBER_MAX,
    PADDED,
    PING,
    PREFACE,
    PRIORITY,
    PUSH_PROMISE,
    RST_STREAM,
    SETTINGS,
    WINDOW_UPDATE,
    frame,
)
from libevrpc.protocols.http2.hpack import encode_fields
from libevrpc.protocols.windows import GAIN
from unit_test.support.http2 import EMPTY, HEAD, Wire, request_frames, settings

MANY = {":path": "/a.B/Many"}
BLOCK = encode_fields(HEAD.items())
ENDS = END_HEADERS | END_STREAM
OPEN = request_frames(1, data=None, end=False)


def update(number, size):
    return frame(WINDOW_UPDATE, 0, number, size.to_bytes(4))


def block(number, flags, *fields):
    return frame(HEADERS, flags | END_HEADERS, number, encode_fields(fields))


@pytest.fixture
def wire():
    return Wire(server_engine())


# -- faults -------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize(
    ("data", "code"),
    [
        (HEADER.pack((FRAME_BYTES_MAX + 1) << 8, 0, 1), "FRAME_SIZE_ERROR"),
        (frame(DATA, 0, 0), "PROTOCOL_ERROR"),
        (frame(DATA, 0, 1), "PROTOCOL_ERROR"),
        (OPEN + frame(DATA, PADDED, 1), "FRAME_SIZE_ERROR"),
        (OPEN + frame(DATA, PADDED, 1, b"\2a"), "PROTOCOL_ERROR"),
        (frame(HEADERS, ENDS, 0, BLOCK), "PROTOCOL_ERROR"),
        (frame(HEADERS, ENDS, 2, BLOCK), "PROTOCOL_ERROR"),
        (request_frames(5) + request_frames(3), "PROTOCOL_ERROR"),
        (frame(HEADERS, ENDS | HAS_PRIORITY, 1, b"abc"), "FRAME_SIZE_ERROR"),
        (frame(HEADERS, ENDS, 1, b"\x80"), "COMPRESSION_ERROR"),
        (frame(HEADERS, 0, 1) + frame(PING, 0, 0, bytes(8)), "PROTOCOL_ERROR"),
        (frame(HEADERS, 0, 1) + frame(CONTINUATION, END_HEADERS, 3, BLOCK), "PROTOCOL_ERROR"),
        (OPEN + frame(CONTINUATION, END_HEADERS, 1), "PROTOCOL_ERROR"),
        (OPEN + frame(PUSH_PROMISE, END_HEADERS, 1, bytes(4)), "PROTOCOL_ERROR"),
        (frame(PRIORITY, 0, 0, bytes(5)), "PROTOCOL_ERROR"),
        (frame(PRIORITY, 0, 1, bytes(4)), "FRAME_SIZE_ERROR"),
        (frame(RST_STREAM, 0, 1, bytes(4)), "PROTOCOL_ERROR"),
        (OPEN + frame(RST_STREAM, 0, 1, bytes(3)), "FRAME_SIZE_ERROR"),
        (frame(SETTINGS, 0, 1), "PROTOCOL_ERROR"),
        (frame(SETTINGS, 0, 0, bytes(5)), "FRAME_SIZE_ERROR"),
        (frame(SETTINGS, ACK, 0, bytes(6)), "FRAME_SIZE_ERROR"),
        (frame(SETTINGS, 0, 0, bytes(6 * 33)), "ENHANCE_YOUR_CALM"),
        (settings(ENABLE_PUSH=2), "PROTOCOL_ERROR"),
        (settings(MAX_FRAME_SIZE=2**14 - 1), "PROTOCOL_ERROR"),
        (settings(MAX_FRAME_SIZE=2**24), "PROTOCOL_ERROR"),
        (settings(INITIAL_WINDOW_SIZE=2**31), "FLOW_CONTROL_ERROR"),
        (OPEN + update(1, 1) + settings(INITIAL_WINDOW_SIZE=NUMBER_MAX), "FLOW_CONTROL_ERROR"),
        (frame(PING, 0, 1, bytes(8)), "PROTOCOL_ERROR"),
        (frame(PING, 0, 0, bytes(7)), "FRAME_SIZE_ERROR"),
        (frame(GOAWAY, 0, 0, bytes(7)), "FRAME_SIZE_ERROR"),
        (update(0, 0), "PROTOCOL_ERROR"),
        (update(0, NUMBER_MAX), "FLOW_CONTROL_ERROR"),
        (update(1, 1), "PROTOCOL_ERROR"),
    ],
    ids=lambda value: value if isinstance(value, str) else value[-12:].hex(),
)
def test_a_connection_error(wire, data, code):
    assert wire.feed(data).errors() == {0: code}
    assert isinstance(wire.events[-1], Broken)
    assert not wire.feed(request_frames(9)).sent + wire.events


@pytest.mark.parametrize(
    "greeting",
    [
        b"PRI * HTTP/1.1\r\n",
        PREFACE + frame(PING, 0, 0, bytes(8)),
        PREFACE + frame(SETTINGS, ACK, 0),
    ],
)
def test_a_connection_begins_with_the_preface(greeting):
    assert Wire(server_engine(), greeting).errors() == {0: "PROTOCOL_ERROR"}


@pytest.mark.parametrize(
    ("data", "code"),
    [
        (request_frames(1) + frame(DATA, 0, 1, EMPTY), "STREAM_CLOSED"),
        (request_frames(1) + block(1, END_STREAM), "STREAM_CLOSED"),
        (OPEN + block(1, 0, ("a", "b")), "PROTOCOL_ERROR"),
        (OPEN + block(1, END_STREAM, (":path", "/")), "PROTOCOL_ERROR"),
        (OPEN + frame(DATA, 0, 1, bytes(WINDOW_BYTES + 1)), "FLOW_CONTROL_ERROR"),
        (OPEN + frame(PRIORITY, 0, 1, bytes(4)), "FRAME_SIZE_ERROR"),
        (OPEN + update(1, 0), "PROTOCOL_ERROR"),
        (OPEN + update(1, NUMBER_MAX), "FLOW_CONTROL_ERROR"),
        (request_frames(1, {"content-length": "4"}, end=False), "PROTOCOL_ERROR"),
        (request_frames(1, {"content-length": "6"}), "PROTOCOL_ERROR"),
        (request_frames(1, {"content-length": "6"}, None), "PROTOCOL_ERROR"),
    ],
    ids=lambda value: value if isinstance(value, str) else value[-12:].hex(),
)
def test_a_stream_error_leaves_the_other_calls_alone(wire, data, code):
    assert wire.feed(data + request_frames(3, {"content-length": "5"})).errors() == {1: code}
    assert [each.correlation_id for each in wire.of(Request)] == [3]


@pytest.mark.parametrize(
    ("fields", "words"),
    [
        ([*HEAD.items(), ("Upper", "a")], "capital"),
        ([*HEAD.items(), ("", "a")], "empty"),
        ([*HEAD.items(), ("a", "b\r\nc: d")], "line break"),
        ([*HEAD.items(), ("a", "\0" * 9000)], "NUL"),
        ([*HEAD.items(), ("long", "a" * 9000), ("connection", "close")], "forbids the header"),
        ([*HEAD.items(), ("te", "gzip")], "header te"),
        ([*HEAD.items(), ("content-length", "-1")], "header content-length"),
        ([*HEAD.items(), *[("content-length", "5")] * 2], "repeated"),
        ([*HEAD.items(), (":status", "200")], "follows another"),
        ([(":path", "/a.B/Other"), *HEAD.items()], "repeated"),
        ([(":status", "200"), *HEAD.items()], "must be: :method"),
        ([*HEAD.items()][1:], "must be: :method"),
        ([*(HEAD | {":path": ""}).items()], "header :path"),
        ([*(HEAD | {":method": "CONNECT"}).items()], "must be: :method :authority"),
    ],
)
def test_a_malformed_request_is_told_why(wire, fields, words):
    wire.feed(block(1, 0, *fields) + frame(DATA, END_STREAM, 1, EMPTY) + request_frames(3))
    assert wire.errors() == {1: "PROTOCOL_ERROR"}
    assert words in wire.headers(1)["grpc-message"]
    assert [type(each) for each in wire.events] == [Rejected, Request]


def test_what_comes_for_a_closed_stream_is_discarded(wire):
    """It still counts for the header table, and for the window of the connection."""
    assert wire.feed(request_frames(1, {"grpc-timeout": "?"}, None, False)).errors() == {
        1: "NO_ERROR"
    }
    assert not wire.feed(
        frame(DATA, 0, 1, EMPTY), update(1, 5), frame(RST_STREAM, 0, 1, bytes(4))
    ).sent
    wire.feed(
        frame(HEADERS, ENDS, 1, b"\x40\1a\1b"), frame(HEADERS, END_HEADERS, 3, BLOCK + b"\xbe")
    )
    assert not wire.sent
    assert wire.feed(frame(DATA, END_STREAM, 3, EMPTY)).events[0].user_fields == {"a": "b"}
    wire.feed(*[frame(DATA, 0, 1, bytes(2**20))] * (CONNECTION_WINDOW_BYTES // 2**22))
    assert {(kind, number) for kind, _, number, _ in wire.sent} == {(WINDOW_UPDATE, 0)}


def test_a_reset_cancels_its_call_and_gets_no_answer(wire):
    [request] = wire.feed(request_frames(1)).events
    assert wire.feed(frame(RST_STREAM, 0, 1, bytes(4))).events == [Cancelled(1)]
    assert not wire.sent + wire.step(wire.engine.respond, request, b"late").sent


# -- what is allowed ----------------------------------------------------------------------------


@pytest.mark.parametrize("step", [1, 2, 7, 1000])
def test_padding_priorities_fragments_and_unknown_frames(step):
    message = PREFIX.pack(0, 5) + b"hello"
    data = b"".join(
        (
            PREFACE + frame(SETTINGS, 0, 0, b"\0\x63" + bytes(4)) + frame(SETTINGS, ACK, 0),
            frame(PRIORITY, 0, 9, bytes(5)) + frame(99, 0xFF, 0, b"unknown"),
            frame(
                HEADERS, PADDED | HAS_PRIORITY, 1 | 2**31, b"\2" + bytes(5) + BLOCK[:9] + bytes(2)
            ),
            frame(CONTINUATION, 0, 1) + frame(CONTINUATION, END_HEADERS, 1, BLOCK[9:]),
            frame(DATA, PADDED, 1, b"\1" + message[:2] + b"\0") + frame(DATA, 0, 1),
            frame(DATA, 0, 1, message[2:]) + frame(PING, 0, 0, b"12345678"),
            frame(PING, ACK, 0, bytes(8)) + frame(GOAWAY, 0, 0, bytes(8)),
            block(1, END_STREAM, ("a", "trailer")),
        )
    )
    wire = Wire(server_engine(), b"")
    wire.feed(*(data[at : at + step] for at in range(0, len(data), step)))
    assert [each.payload for each in wire.events] == [b"hello"]
    assert wire.sent == [(SETTINGS, ACK, 0, b""), (PING, ACK, 0, b"12345678")]


def test_only_frames_of_the_connection_count_as_half_a_request(wire):
    data = frame(DATA, END_STREAM, 1, PREFIX.pack(0, 95) + bytes(95))
    assert wire.feed(frame(HEADERS, 0, 1, BLOCK)).engine.partial
    assert wire.feed(frame(CONTINUATION, END_HEADERS, 1), data[:2]).engine.partial
    assert not wire.feed(data[2:49]).engine.partial
    assert wire.engine.expected_bytes()[0] == 60


def test_a_smaller_header_table_is_confirmed_once(wire):
    wire.feed(settings(HEADER_TABLE_SIZE=0), request_frames(1), settings(HEADER_TABLE_SIZE=1))
    wire.step(wire.engine.respond, wire.events[0], b"")
    assert [payload[:1] == b"\x20" for _, payload in wire.of(HEADERS)] == [True, False]


def test_a_long_header_block_is_sent_in_fragments(wire):
    [request] = wire.feed(request_frames(1)).events
    wire.step(wire.engine.respond, request, RpcError(3, "", details={"a": "b" * 40_000}))
    assert [each[:2] for each in wire.sent] == [(HEADERS, 1), (CONTINUATION, 0), (CONTINUATION, 4)]


# -- flow control -------------------------------------------------------------------------------


def sizes(wire):
    return [(number, len(payload)) for number, payload in wire.of(DATA)]


def test_a_window_may_become_negative_by_settings(wire):
    [request] = wire.feed(settings(INITIAL_WINDOW_SIZE=10), request_frames(1)).events
    assert sizes(wire.step(wire.engine.respond, request, bytes(20))) == [(1, 10)]
    assert not sizes(wire.feed(settings(INITIAL_WINDOW_SIZE=5), update(1, 5)))
    assert sizes(wire.feed(settings(INITIAL_WINDOW_SIZE=8))) == [(1, 3)]
    assert sizes(wire.feed(update(1, 99))) == [(1, 12)]
    assert wire.headers(1) == {"grpc-status": "0"}


def test_a_stream_that_is_full_is_told_when_it_has_room(wire):
    wire.feed(settings(INITIAL_WINDOW_SIZE=0), request_frames(1, MANY, None, False))
    for _ in range(2):
        wire.step(wire.engine.send_message, 1, bytes(WINDOW_BYTES // 2))
    assert not wire.engine.has_room(1)
    assert wire.feed(update(1, 100)).events == [Writable(1)]
    assert wire.engine.has_room(1)
    wire.feed(frame(RST_STREAM, 0, 1, bytes(4)))
    assert not wire.engine.unsent_bytes


def test_long_messages_take_turns_and_are_not_copied(wire):
    wire.feed(settings(INITIAL_WINDOW_SIZE=2**30, MAX_FRAME_SIZE=2**22), update(0, 2**30))
    body, engine = bytes(2**20), wire.engine
    for request in wire.feed(request_frames(1), request_frames(3)).events:
        engine.respond(request, body)
    engine.round_bytes = 0
    assert len(b"".join(engine.data_to_send())) < 1000
    engine.round_bytes = 2**20 + 4096
    [output] = engine.data_to_send()
    assert isinstance(output, Pieces)
    assert sum(getattr(each, "obj", None) is body for each in output.parts) == 5
    assert [number for number, _ in sizes(wire.feed())][:4] == [3, 1, 3, 1]


def test_a_window_opens_only_for_messages_that_the_program_has_taken(wire):
    message = PREFIX.pack(0, 40_000) + bytes(40_000)
    assert len(wire.feed(request_frames(1, MANY, message * 2, False)).of(Message)) == 2
    assert not wire.sent + wire.step(wire.engine.consumed, 1, 40_000).sent
    updates = wire.step(wire.engine.consumed, 1, 40_000).of(WINDOW_UPDATE)
    grown_bytes = GAIN * 80_010 - WINDOW_BYTES
    assert updates == [(1, (80_010 + grown_bytes).to_bytes(4))]


def upload(number, size=LIMITS.body_bytes_max, more=None):
    return request_frames(number, more, PREFIX.pack(0, size) + bytes(100_000), False)


def opened(wire):
    return list(dict(wire.of(WINDOW_UPDATE)))


def test_long_messages_share_a_limited_room(wire):
    size, numbers = LIMITS.body_bytes_max, range(1, 4 * LONG_MESSAGES_MAX, 2)
    wire.feed(*(upload(number, size // 2) for number in numbers), upload(99, size // 2))
    assert opened(wire) == [*numbers, 99]  # the last one overdraws it
    assert not opened(wire.feed(upload(101), upload(103, size // 2)))
    wire.feed(*(frame(RST_STREAM, 0, number, bytes(4)) for number in (3, 5)))
    assert not opened(wire)  # the later message would fit, but must not pass the longer one
    wire.feed(frame(DATA, 0, 1, bytes(size // 2 - 100_000)))
    assert 101 not in opened(wire)  # a whole message keeps its room until its request ends
    assert opened(wire.feed(frame(DATA, END_STREAM, 1))) == [101]
    for now_s in (0, 9):  # the time in which a request waits for us is not its own
        wire.step(wire.engine.expire_streams, now_s, ArrivalLimit(9), 9)
    assert sorted(wire.errors()) == [*numbers[3:], 99, 101]
    assert opened(wire) == [103]


def test_an_upload_that_stalls_keeps_little_room():
    wire = Wire(server_engine(limits=MessageLimits()))
    numbers = range(1, 200, 2)
    assert {*opened(wire.feed(*(upload(number, 2**26) for number in numbers)))} == {0, *numbers}


@pytest.mark.slow
def test_long_messages_that_fill_the_room_all_arrive_beside_a_stalled_one():
    size, numbers = 2**22, range(3, 43, 2)
    wire = Wire(server_engine(limits=MessageLimits(size))).feed(upload(1, size))
    left, windows = (
        dict.fromkeys(numbers, size - 100_000),
        dict.fromkeys(numbers, WINDOW_BYTES - 100_005),
    )
    frames, arrived = [upload(number, size) for number in numbers], 0
    while frames:
        arrived += len(wire.feed(*frames).of(Request))
        for number, payload in wire.of(WINDOW_UPDATE):
            windows[number] = windows.get(number, 0) + int.from_bytes(payload)
        frames = []
        for number in numbers:
            if step := min(left[number], windows[number], 2**19):
                left[number] -= step
                windows[number] -= step
                frames.append(frame(DATA, not left[number], number, bytes(step)))
        assert sum(size - each for each in left.values() if each) < 7 * size
    assert arrived == len(numbers)


def test_a_response_that_waits_for_its_turn_on_a_slow_link_is_not_stalled(wire):
    for request in wire.feed(
        settings(INITIAL_WINDOW_SIZE=2**20), *map(request_frames, (1, 3, 5, 7))
    ).events:
        wire.step(wire.engine.respond, request, bytes(100_000))
    for now_s in (0, 9):
        assert (
            not wire.feed(update(0, 1))
            .step(wire.engine.expire_streams, now_s, ArrivalLimit(9), 9)
            .errors()
        )
    assert len(wire.step(wire.engine.expire_streams, 18, ArrivalLimit(9), 9).errors()) == 4


def test_a_response_that_only_the_socket_holds_back_is_not_stalled(wire):
    windows = settings(INITIAL_WINDOW_SIZE=2**20), update(0, 2**20)
    [request] = wire.feed(*windows, request_frames(1)).events
    wire.engine.respond(request, bytes(100_000))
    for now_s in (0, 9, 18):
        wire.engine.expire_streams(now_s, ArrivalLimit(9), 9)
    assert not wire.feed().errors()
    assert sum(len(data) for _, data in wire.of(DATA)) == 100_005


def test_the_message_of_a_stream_may_be_slow_unless_others_wait(wire):
    wire.feed(*(upload(number, more=MANY) for number in range(1, 2 * LONG_MESSAGES_MAX + 2, 2)))
    for now_s in (0, 9):
        assert not wire.step(wire.engine.expire_streams, now_s, ArrivalLimit(9), 9).sent
    wire.feed(upload(99, more=MANY))
    for now_s in (10, 19):
        wire.step(wire.engine.expire_streams, now_s, ArrivalLimit(9), 9)
    assert (len(wire.of(StreamClosed)), opened(wire)) == (LONG_MESSAGES_MAX + 1, [99])
    assert wire.feed(*[frame(DATA, 0, 99, bytes(150_000))] * 2).of(Message)


def test_a_response_that_gets_no_window_is_given_up_but_not_that_of_a_stream(wire):
    wire.feed(
        settings(INITIAL_WINDOW_SIZE=0), *map(request_frames, (1, 3)), request_frames(5, MANY)
    )
    for request in wire.of(Request):
        wire.engine.send_message(5, b"a")
        wire.step(wire.engine.respond, request, b"a")
    wire.step(wire.engine.expire_streams, 0, ArrivalLimit(9), 9).feed(update(3, 1))
    assert wire.step(wire.engine.expire_streams, 9, ArrivalLimit(9), 9).errors() == {1: "CANCEL"}


@pytest.mark.parametrize("where", ["result", "error", "headers"])
def test_metadata_beyond_the_peers_limit_fails_its_call_here(wire, where):
    [request] = wire.feed(settings(MAX_HEADER_LIST_SIZE=8000), request_frames(1)).events
    fields, engine = {f"k{number}": "" for number in range(300)}, wire.engine
    if where == "headers":
        wire.step(engine.send_headers, request, fields, 0)
    elif where == "error":
        wire.step(engine.respond, request, RpcError(3, "", details=fields))
    else:
        entry = SimpleNamespace(encode=lambda *_: b"")
        extras = SimpleNamespace(response_fields=fields, compress_type=0)
        with pytest.raises(RpcError) as caught:
            engine.encode(entry, request, None, extras)
        wire.step(engine.respond, request, caught.value)
    assert (wire.headers(1)["grpc-status"], len(wire.sent)) == ("8", 1)


@pytest.mark.parametrize(
    "fields", [[("a-bin", "," * 3800)], [("a", "b" * 3000)] * 4], ids=["values", "repeats"]
)
def test_metadata_that_is_cheap_to_send_and_costly_to_read_is_refused(wire, fields):
    encoder = hpack.Encoder()
    first, second = (encoder.encode([*HEAD.items(), *fields]) for _ in range(2))
    wire.feed(frame(HEADERS, END_HEADERS, 1, first)).feed(frame(HEADERS, END_HEADERS, 3, second))
    assert "metadata of" in wire.headers(3)["grpc-message"]


def test_a_malformed_request_that_has_ended_is_only_reset(wire):
    wire.feed(block(1, END_STREAM, *HEAD.items(), ("Upper", "a")))
    assert (wire.errors(), len(wire.sent)) == ({1: "PROTOCOL_ERROR"}, 1)
    assert [type(each) for each in wire.events] == [Rejected]


def test_a_slow_request_fails_alone(wire):
    wire.feed(request_frames(1, None, EMPTY[:2], False))
    assert not wire.step(wire.engine.expire_streams, 100, ArrivalLimit(30), 30).sent
    wire.feed(request_frames(3, None, None, False))
    assert wire.engine.stream_counts() == (2, 0)
    assert not wire.step(wire.engine.expire_streams, 129, ArrivalLimit(30), 30).sent
    [rejected] = wire.step(wire.engine.expire_streams, 130, ArrivalLimit(30), 30).events
    assert rejected.error.code is StatusCode.DEADLINE_EXCEEDED
    assert wire.feed(frame(DATA, 0, 1, b"late"), frame(DATA, END_STREAM, 3, EMPTY)).of(Request)


# -- GOAWAY -------------------------------------------------------------------------------------


def last_ids(wire):
    return [int.from_bytes(payload[:4]) for _, payload in wire.of(GOAWAY)]


def test_goaway_has_two_steps(wire):
    assert last_ids(wire.step(wire.engine.go_away, "idle")) == [NUMBER_MAX]
    [(_, ping)] = wire.of(PING)
    assert not wire.step(wire.engine.go_away, "idle").sent
    wire.feed(request_frames(1), frame(PING, ACK, 0, ping), request_frames(3))
    assert (last_ids(wire), wire.errors()) == ([1], {0: "NO_ERROR", 3: "REFUSED_STREAM"})
    [request] = wire.events
    assert wire.step(wire.engine.respond, request, b"").headers(1)["grpc-status"] == "0"
    assert not wire.step(wire.engine.announce_close).sent
    assert last_ids(wire.feed(update(0, 0))) == [1]  # a later one never names a higher stream


def test_a_stop_lets_a_new_connection_bring_its_first_call():
    wire = Wire(server_engine(clock=float))
    assert not wire.step(wire.engine.go_away, "stopping").sent
    assert last_ids(wire.feed(request_frames(1)).step(wire.engine.go_away, "stopping"))
    old = Wire(server_engine())
    assert last_ids(old.step(old.engine.go_away, "stopping"))


def test_a_peer_that_answers_no_ping_learns_the_last_stream_at_the_end(wire):
    wire.feed(request_frames(7)).step(wire.engine.go_away, "idle")
    assert last_ids(wire.step(wire.engine.announce_close)) == [7]


# -- the client ---------------------------------------------------------------------------------


def client(extras=None):
    wire = Wire(GrpcClient(LIMITS, ("http", "a"), bytes, float), frame(SETTINGS, 0, 0))
    wire.senders = [SimpleNamespace(correlation_id=number, deadline_s=9) for number in (1, 3)]
    for sender in wire.senders:
        prepared = GrpcEncoder("a.B", "C", 0).encode(sender.correlation_id, b"", 0, None, extras)
        wire.step(wire.engine.request, sender, prepared)
    return wire


def test_the_end_of_a_stream_waits_while_its_window_is_negative():
    wire = client(RequestExtras(streams=BOTH_STREAMS))
    for number in (1, 3):
        wire.step(wire.engine.send_message, number, bytes(15))
    wire.feed(settings(INITIAL_WINDOW_SIZE=10))
    for number in (1, 3):
        assert not wire.step(wire.engine.end_stream, number).sent
    assert not wire.feed(update(1, 9)).sent
    assert wire.feed(update(1, 1)).sent == [(DATA, END_STREAM, 1, b"")]
    wire.feed(settings(INITIAL_WINDOW_SIZE=20))
    assert wire.sent == [(SETTINGS, ACK, 0, b""), (DATA, END_STREAM, 3, b"")]


STATUS, OK = (":status", "200"), ("grpc-status", "0")


def response(number):
    return block(number, 0, STATUS) + frame(DATA, 0, number, EMPTY) + block(number, END_STREAM, OK)


@pytest.mark.parametrize(
    ("data", "code"),
    [
        (frame(DATA, 0, 1, EMPTY), "INTERNAL"),
        (block(1, 0, OK), "INTERNAL"),
        (block(1, 0, STATUS, ("connection", "close")), "INTERNAL"),
        (block(1, 0, STATUS) + block(1, 0, OK), "INTERNAL"),
        (block(1, 0, STATUS) + frame(DATA, 0, 1, b"\0") + block(1, END_STREAM, OK), "INTERNAL"),
        (block(1, 0, STATUS, ("a", "b" * 70_000)), "RESOURCE_EXHAUSTED"),
        (block(1, 0, STATUS, ("content-type", "text/html")), "UNKNOWN"),
        (block(1, 0, STATUS) + frame(DATA, 0, 1, EMPTY * 2), "UNIMPLEMENTED"),
    ],
    ids=lambda value: value if isinstance(value, str) else value[-12:].hex(),
)
def test_a_bad_response_fails_only_its_call(data, code):
    bad, good = client().feed(data, block(3, 0, (":status", "103")), response(3)).events
    assert RpcError.from_errno(bad.error_code, "", bad.user_fields).code.name == code
    assert (good.correlation_id, good.error_code) == (3, 0)


@pytest.mark.parametrize("data", [block(5, 0, STATUS), settings(ENABLE_PUSH=1)])
def test_a_server_opens_no_stream(data):
    wire = client().feed(data)
    assert (wire.errors(), last_ids(wire)) == ({0: "PROTOCOL_ERROR"}, [0])


def test_a_server_of_http1_is_named():
    wire = Wire(GrpcClient(LIMITS, ("http", "a"), bytes, float), b"HTTP/1.1 400 Bad Request\r\n")
    assert "preface of HTTP/2" in str(wire.events[0].error)


def test_a_refused_stream_may_be_tried_again():
    [reply] = client().feed(frame(RST_STREAM, 0, 1, (7).to_bytes(4))).events
    assert (reply.error_code, reply.user_fields["grpc-status"]) == (Errno.LIMIT, "14")


def test_initial_metadata_can_be_told_from_trailing():
    wire = client(RequestExtras(reports_headers=True, user_agent="mine/1 (\n)"))
    assert wire.headers(3)["user-agent"] == "mine/1 (%0A)"
    wire.feed(block(1, 0, STATUS, ("a", "1")), frame(DATA, 0, 1, EMPTY))
    assert wire.events == [Headers(1, {"a": "1"})]
    [reply] = wire.feed(block(1, END_STREAM, OK, ("a", "2"), ("a", "3"))).of(Reply)
    assert reply.user_fields["a"].values == ("2", "3")


def test_long_metadata_waits_for_the_servers_limit():
    wire = Wire(GrpcClient(LIMITS, ("http", "a"), bytes, float), b"")
    for number, size in ((1, 9000), (2, 2000)):
        prepared = GrpcEncoder("a.B", "C", 0).encode(number, b"", 0, {"a": "b" * size}, None)
        sender = SimpleNamespace(correlation_id=number, deadline_s=9)
        assert not wire.step(wire.engine.request, sender, prepared).sent
    [reply] = wire.feed(settings(MAX_HEADER_LIST_SIZE=8000)).events
    assert (reply.correlation_id, "limit 8000" in reply.error_text) == (1, True)
    assert len(wire.headers(1)["a"]) == 2000


def test_the_reason_of_a_goaway_reaches_the_callers():
    wire = client().feed(frame(GOAWAY, 0, 0, (1).to_bytes(4) + (11).to_bytes(4) + b"too\nmany"))
    [broken] = wire.events
    assert broken.by_peer
    assert "error 11: too" in str(broken.error)
    assert [each.offset == UNSENT for each in wire.senders] == [False, True]


def test_a_server_pings_only_until_it_has_ended_the_connection(wire):
    assert len(wire.step(wire.engine.keep_alive).of(PING)) == 1
    assert wire.feed(frame(DATA, 0, 0)).errors() == {0: "PROTOCOL_ERROR"}
    assert not wire.step(wire.engine.keep_alive).sent
