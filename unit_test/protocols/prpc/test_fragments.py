"""The extensions of transfers: fragments, turns, windows that grow, and early messages."""

import math
import random
from dataclasses import replace
from types import SimpleNamespace

import pytest

from libevrpc.errors import RpcError, StatusCode
from libevrpc.net.pieces import UNSENT
from libevrpc.protocols.arrival import ArrivalLimit
from libevrpc.protocols.engine import STREAM_UNSENT_BYTES, RequestExtras
from libevrpc.protocols.events import (
    BOTH_STREAMS,
    UNARY,
    Broken,
    Hello,
    Message,
    MessageLimits,
    Reply,
    Request,
    StreamEnd,
    Switch,
    Writable,
)
from libevrpc.protocols.prpc import streams
from libevrpc.protocols.prpc.client import PrpcClient
from libevrpc.protocols.prpc.codec import (
    FRAGMENT_SLOTS,
    HEADER,
    PrpcDecoder,
    PrpcEncoder,
    encode_reply,
    encode_request,
)
from libevrpc.protocols.prpc.extensions import HELLO_FIELD, hello_field
from libevrpc.protocols.prpc.server import PrpcServer
from libevrpc.protocols.prpc.streams import FEEDBACK, RST, WINDOW_BYTES
from unit_test.protocols.prpc.test_prpc_engines import events_of, stream_frame
from unit_test.support.contexts import context_of

KIB = 1024
LIMITS = MessageLimits()
LONG = random.Random(0).randbytes(600 * KIB)
BLOCK = bytes(64 * KIB)
FAILURE = RpcError(StatusCode.UNAVAILABLE, "not now")


def sent_by(engine, rounds=100):
    return b"".join(bytes(each) for _ in range(rounds) for each in engine.data_to_send())


def of(kind, events):
    return [each for each in events if type(each) is kind]


class Pair:
    """A client and a server after their hellos, whose rounds have 128 KiB."""

    def __init__(self, clock=lambda: 0.0):
        self.client = PrpcClient(LIMITS, 2**26, clock=clock, eager=True)
        self.server = PrpcServer(replace(context_of(LIMITS), clock=clock))
        self.client.round_bytes = self.server.round_bytes = 128 * KIB
        self.calls = []
        self.call(b"")
        self.to_server()
        self.server.greet(30.0, False)
        assert self.to_client() == [Hello(30.0)]

    def call(self, payload=b"", **extras):
        call = SimpleNamespace(correlation_id=len(self.calls) + 1, offset=UNSENT)
        call.oneway = extras.get("oneway", False)
        self.calls.append(call)
        encode = PrpcEncoder("a.B", "C").encode
        prepared = encode(call.correlation_id, payload, 5, None, RequestExtras(**extras))
        self.client.output.append(self.client.request(call, prepared))
        return call

    def to_server(self, rounds=100):
        return events_of(self.server, sent_by(self.client, rounds))

    def to_client(self, rounds=100):
        return events_of(self.client, sent_by(self.server, rounds))

    def stream(self, kind):
        """Open a stream, and return its id at the client and its request."""
        stream_id = self.call(streams=kind).correlation_id
        [request] = self.to_server()
        self.server.accept_stream(request)
        if kind == UNARY:
            self.server.respond(request, b"")
        self.to_client()
        return stream_id, request


@pytest.fixture
def pair(clock):
    return Pair(clock)


# -- negotiation ------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("announced_id", "call_id", "timeout_ms"),
    [(0, 1, 5), (1, 2, 5), (1, 1, 0), (1, 2**32 + 1, 5)],
    ids=["no fragments", "a copy", "a copy without a time-out", "a copy by brpc"],
)
def test_other_clients_get_whole_frames_and_the_old_hello(announced_id, call_id, timeout_ms):
    server = PrpcServer(context_of(LIMITS))
    server.round_bytes = 64 * KIB
    fields = {HELLO_FIELD: hello_field(fragments_id=announced_id)}
    frame = encode_request("a.B", "C", call_id, b"", timeout_ms=timeout_ms, user_fields=fields)
    _, request = events_of(server, frame)
    server.greet(30.0, False)
    server.respond(request, LONG)
    hello = encode_reply(-1, b"", user_fields={HELLO_FIELD: "version=1;client_timeout_ms=30000"})
    assert sent_by(server) == hello + bytes(encode_reply(call_id, LONG))
    assert of(Switch, events_of(server, HEADER.pack(b"FRAG", 0, 0)))


def test_an_earlier_server_gets_whole_frames_and_no_early_messages():
    pair = Pair()
    pair.client = PrpcClient(LIMITS, 2**26, eager=True)
    pair.client.round_bytes = 64 * KIB
    pair.call()
    events_of(pair.client, encode_reply(-1, b"", user_fields={HELLO_FIELD: hello_field()}))
    sent_by(pair.client)
    call_id = pair.call(LONG).correlation_id
    assert sent_by(pair.client) == bytes(encode_request("a.B", "C", call_id, LONG, timeout_ms=5))
    stream_id = pair.call(streams=BOTH_STREAMS).correlation_id
    assert not pair.client.has_room(stream_id)
    assert not pair.client.takes_early_messages(stream_id)
    pair.client.send_message(stream_id, LONG)  # as from a try on another server
    [request] = pair.to_server()
    pair.server.accept_stream(request)
    pair.to_client()
    assert b"FRAG" not in (data := sent_by(pair.client))
    assert events_of(pair.server, data) == [Message(request.stream_id, LONG)]


# -- fragments --------------------------------------------------------------------------------


def test_short_calls_pass_long_ones_in_both_directions(pair):
    long = pair.call(LONG, attachment=b"end")
    assert not pair.to_server(1)
    assert (long.offset, pair.server.stream_counts()) == (UNSENT, (1, 0))
    pair.call(b"short")
    short, request = pair.to_server()
    assert (short.payload, request.payload, request.attachment) == (b"short", LONG, b"end")
    assert long.offset != UNSENT
    pair.server.respond(request, LONG)
    assert pair.server.unsent_call_bytes > len(LONG)
    assert not pair.to_client(1)
    pair.server.respond(short, b"short")
    assert [each.payload for each in pair.to_client()] == [b"short", LONG]
    assert (pair.server.unsent_bytes, pair.server.unsent_call_bytes) == (0, 0)


def test_a_oneway_request_keeps_its_place(pair):
    pair.call(LONG, oneway=True)
    pair.call(b"short")
    assert [each.payload for each in pair.to_server(1)] == [LONG, b"short"]


def test_few_frames_travel_in_fragments_at_a_time(pair):
    for _ in range(FRAGMENT_SLOTS + 3):
        pair.call(LONG)
    pair.call(BLOCK)
    pair.client.round_bytes = 0
    assert not sent_by(pair.client)
    pair.client.round_bytes = 128 * KIB
    requests = []
    while pair.client.unsent_bytes:
        requests += pair.to_server(1)
        assert pair.server.stream_counts()[0] <= FRAGMENT_SLOTS
    assert [each.payload for each in requests] == [BLOCK] + [LONG] * (FRAGMENT_SLOTS + 3)


def test_a_cancelled_request_is_dropped_at_both_ends(pair):
    calls = [pair.call(LONG) for _ in range(FRAGMENT_SLOTS + 2)]
    assert not pair.to_server(FRAGMENT_SLOTS + 1)
    for call in [calls[-1], *calls[:-2]]:
        pair.client.cancel(call.correlation_id, False)
    assert [each.correlation_id for each in pair.to_server()] == [calls[-2].correlation_id]
    assert (pair.client.unsent_bytes, pair.server.stream_counts()) == (0, (0, 0))


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(5))
def test_fragments_arrive_in_any_parts_and_in_place(pair, seed):
    rng = random.Random(seed)
    for payload in (LONG, LONG[::-1], b"short"):
        pair.call(payload)
    data = sent_by(pair.client)
    starts = [index for index in range(len(data)) if data.startswith(b"FRAG", index)]
    cuts = {start + rng.randrange(40) for start in starts for _ in range(12)}
    events, position, placed_bytes = [], 0, 0
    while position < len(data):
        end = min((each for each in cuts if each > position), default=len(data))
        part = data[position : min(end, position + 50_000)]
        if (place := pair.server.expected_place()) is not None:
            place = place[: len(part)]
            place[:] = part[: len(place)]
            part = place
            placed_bytes += len(place)
        position += len(part)
        events += events_of(pair.server, part)
        del part, place
    assert [each.payload for each in events] == [b"short", LONG, LONG[::-1]]
    assert placed_bytes > len(LONG)


def fragment(data, slot=0):
    return HEADER.pack(b"FRAG", len(data), slot) + data


@pytest.mark.parametrize(
    ("data", "text"),
    [
        (fragment(b"", FRAGMENT_SLOTS), "limit 3"),
        (fragment(b"nonsense" * 2), "lacks the header"),
        (fragment(HEADER.pack(b"PRPC", 1, 2) + b"ab"), "lacks the header"),
        (fragment(HEADER.pack(b"PRPC", 9, 3) + b"ab"), "lacks the header"),
        (fragment(HEADER.pack(b"PRPC", 2**27, 0)), "body of 134217728 bytes"),
        (fragment(HEADER.pack(b"PRPC", 2**17, 2**17) + bytes(2**17)), "meta of 131072 bytes"),
        (fragment(HEADER.pack(b"PRPC", 2, 0)) + fragment(b"abc"), "longer than the rest"),
    ],
    ids=lambda each: each if isinstance(each, str) else "",
)
def test_an_invalid_fragment_ends_the_connection(data, text):
    decoder = PrpcDecoder("client", LIMITS)
    [broken] = decoder.receive_data(data)
    assert text in str(broken.error)
    assert not decoder.receive_data(encode_reply(1, b""))


def test_fragments_that_stop_arriving_end_the_connection(pair):
    def expired(now_s, limit=ArrivalLimit(30, 64 * KIB)):  # noqa: B008
        pair.server.expire_streams(now_s, limit, 30)
        return bool(of(Broken, pair.server.take_events()))

    pair.call(LONG)
    for now_s in (0, 40, 80):
        pair.to_server(1)
        assert not expired(now_s)
    assert not expired(200, None)  # reading was paused
    assert [expired(229), expired(230)] == [False, True]


# -- streams ----------------------------------------------------------------------------------


@pytest.mark.parametrize("kind", [BOTH_STREAMS, UNARY])
def test_a_stream_waits_for_its_queue_and_keeps_its_order(pair, kind):
    stream_id, request = pair.stream(kind)
    pair.server.round_bytes = 0
    messages = [LONG[: STREAM_UNSENT_BYTES - 100], b"a", b"b", LONG]
    for each in messages:
        assert pair.server.has_room(request.stream_id) or each is LONG
        pair.server.send_message(request.stream_id, each)
    assert not pair.server.has_room(request.stream_id)
    assert (pair.to_client(), pair.server.unsent_call_bytes) == ([], 0)
    if kind == UNARY:
        pair.server.close_stream(request.stream_id, None, True)
    else:
        pair.server.respond(request, b"end")
    pair.server.round_bytes = 128 * KIB
    events = pair.to_client()
    assert events[:-1] == [Message(stream_id, each) for each in messages]


@pytest.mark.parametrize("kind", [BOTH_STREAMS, UNARY])
def test_a_sender_learns_of_room_in_its_queue(pair, kind):
    stream_id, _ = pair.stream(kind)
    pair.client.send_message(stream_id, LONG)
    assert not pair.client.has_room(stream_id)
    pair.to_server()
    assert pair.client.take_events() == [Writable(stream_id)]


def test_a_reset_drops_what_waits_of_a_stream(pair):
    stream_id, request = pair.stream(BOTH_STREAMS)
    pair.client.send_message(stream_id, LONG)
    pair.server.send_message(request.stream_id, LONG)
    assert not pair.to_server(1) + pair.to_client(1)
    pair.client.close_stream(stream_id, FAILURE, False)
    pair.to_server(1)
    assert not pair.to_client()
    assert pair.client.unsent_bytes == pair.server.unsent_bytes == 0
    assert pair.client.decoder.fragmented == pair.server.decoder.fragmented == {}


def test_the_ping_that_confirms_a_raw_stream_follows_its_messages(pair):
    stream_id, _ = pair.stream(UNARY)
    pair.client.send_message(stream_id, LONG)
    assert pair.client.unsent_raw_bytes > len(LONG)
    assert not pair.client.ping(SimpleNamespace(correlation_id=99, oneway=True))
    assert [type(each) for each in pair.to_server()] == [Message, Request]


def test_early_messages_wait_at_the_server_for_the_handler(pair):
    stream_id = pair.call(streams=BOTH_STREAMS).correlation_id
    assert pair.client.has_room(stream_id)
    pair.client.send_message(stream_id, b"early")
    pair.client.end_stream(stream_id)
    request, *events = pair.to_server()
    assert events == [Message(request.stream_id, b"early"), StreamEnd(request.stream_id)]
    assert pair.server.stream_counts() == (0, 0)
    pair.server.accept_stream(request)
    assert pair.server.stream_counts() == (1, 0)
    pair.to_client()
    assert not pair.to_server()


def test_a_long_offer_gets_no_early_messages_that_could_pass_it(pair):
    stream_id = pair.call(streams=BOTH_STREAMS, attachment=BLOCK).correlation_id
    assert not pair.client.has_room(stream_id)


def test_a_cancelled_reply_is_dropped_at_both_ends(pair):
    call_id = pair.call().correlation_id
    [request] = pair.to_server()
    for _ in range(2):  # as for two requests with one id
        pair.server.respond(request, LONG)
    assert not pair.to_client(1)
    pair.client.cancel(call_id, True)
    assert [each.method for each in pair.to_server()] == ["Cancel"]
    pair.server.drop_reply(call_id)
    assert [each.payload for each in pair.to_client()] == [LONG]
    assert not pair.client.decoder.fragmented


@pytest.mark.slow
def test_a_shrinking_window_takes_back_no_room_that_was_offered(pair, clock, monkeypatch):
    monkeypatch.setattr(streams, "UNCONSUMED_BYTES_MAX", 0)
    stream_id, request = pair.stream(BOTH_STREAMS)
    data = bytes(12_000)
    for step in range(1500):
        while pair.client.has_room(stream_id):
            pair.client.send_message(stream_id, data)
        if step % 20 == 0 or step > 100:
            events = pair.to_server() if step else pair.server.take_events()
            assert all(type(each) is Message for each in events)
        if not step:  # the first window needs no offer
            request.state.offered = WINDOW_BYTES
            pair.to_server()
            pair.server.windows.round_trip_s = 0.1
        clock.advance(0.0001 if step < 150 else 0.01)
        pair.server.consumed(request.stream_id, len(data))
        pair.to_client()
    assert request.state.own_window_bytes < request.state.offered


def test_a_peer_that_needs_no_feedback_gets_none(pair):
    stream_id, request = pair.stream(UNARY)
    request.state.peer.need_feedback = False
    pair.client.send_message(stream_id, BLOCK)
    pair.to_server()
    pair.server.consumed(request.stream_id, len(BLOCK))
    assert not sent_by(pair.server)


def test_a_refusal_is_the_only_answer_to_early_messages(pair):
    stream_id = pair.call(streams=BOTH_STREAMS).correlation_id
    [request] = pair.to_server()
    pair.server.respond(request, FAILURE)
    pair.server.take_events()
    pair.client.send_message(stream_id, b"on its way")
    assert not pair.to_server()
    assert [(type(each), each.error_text) for each in pair.to_client()] == [(Reply, "not now")]
    assert (pair.server.open_streams, pair.server.stream_counts()) == ({}, (0, 0))


def test_a_window_grows_by_feedback_and_is_given_back(pair, clock):
    stream_id, request = pair.stream(BOTH_STREAMS)

    def messages_of_a_round_trip():
        while pair.client.has_room(stream_id):
            pair.client.send_message(stream_id, BLOCK)
        clock.advance(0.05)
        messages = of(Message, pair.to_server())
        for _ in messages:
            pair.server.consumed(request.stream_id, len(BLOCK))
        clock.advance(0.05)
        pair.to_client()
        return len(messages)

    counts = [messages_of_a_round_trip() for _ in range(3)]
    assert counts[0] == WINDOW_BYTES // len(BLOCK)
    assert counts[2] > 8 * 2**20 // len(BLOCK)  # beyond the limit of a stream whose window stays
    assert pair.server.windows.round_trip_s == pytest.approx(0.1)
    stream = request.state
    events_of(pair.server, stream_frame(request.stream_id, RST))
    assert stream.window.grown_bytes == 0
    pair.server.on_shut()


@pytest.mark.parametrize("answer", [math.nan, 1e9])
def test_an_invalid_answer_to_a_probe_grows_no_window(pair, answer):
    _, request = pair.stream(BOTH_STREAMS)
    events_of(pair.server, stream_frame(request.stream_id, FEEDBACK, probe_answer=answer))
    assert pair.server.windows.round_trip_s == 0


def test_a_ping_of_the_server_is_no_event(pair):
    pair.server.keep_alive()
    assert (data := sent_by(pair.server))
    assert not events_of(pair.client, data)
