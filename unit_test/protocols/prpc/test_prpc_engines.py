"""Both engines of PRPC without sockets: hellos, cancels, replies, and the frames of streams."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from libevrpc.encoding.compress import CompressType, decompress
from libevrpc.errors import Errno, RpcError, StatusCode
from libevrpc.gen.internal_pb2 import CancelRequest
from libevrpc.gen.rpc_meta_pb2 import RpcMeta, StreamFrameMeta
from libevrpc.protocols.detection import Probe
from libevrpc.protocols.engine import IDLE, STOPPING, RequestExtras
from libevrpc.protocols.events import (
    BOTH_STREAMS,
    UNARY,
    Awaiting,
    GoAway,
    Headers,
    Hello,
    Later,
    Message,
    MessageLimits,
    MessagesLost,
    Rejected,
    Reply,
    Request,
    StreamClosed,
    StreamEnd,
    StreamOpened,
    Unauthenticated,
    Writable,
)
from libevrpc.protocols.prpc import codec, streams
from libevrpc.protocols.prpc.client import FIRST_FEEDBACK_S, PrpcClient
from libevrpc.protocols.prpc.codec import PrpcDecoder, PrpcEncoder, StreamFrame
from libevrpc.protocols.prpc.extensions import NOTICE_ID, PING_ID
from libevrpc.protocols.prpc.server import (
    CLOSING_MAX,
    PrpcServer,
    connection_refusal,
    prpc_adapter,
)
from libevrpc.protocols.prpc.streams import CLOSE, DATA, FEEDBACK, RST, WINDOW_BYTES
from unit_test.support.contexts import context_of

LIMITS = MessageLimits()
ENTRY = SimpleNamespace(encode=lambda result, content_type: result)
FAILURE = RpcError(StatusCode.NOT_FOUND, "not here")


def sent_by(engine):
    return b"".join(map(bytes, engine.data_to_send()))


def kinds_sent_by(engine):
    frames = PrpcDecoder("client", LIMITS).receive_data(sent_by(engine))
    return [each.meta.frame_type for each in frames if isinstance(each, StreamFrame)]


def stream_frame(stream_id, kind, data=b"", **fields):
    meta = StreamFrameMeta(stream_id=stream_id, frame_type=kind, **fields)
    return bytes(codec.encode_stream_frame(meta, data))


def events_of(engine, data):
    engine.receive(data)
    return engine.take_events()


class Pair:
    """A client and a server. Unless they have `greeted`, each takes the other for brpc's."""

    def __init__(self, greeted=True, limits=LIMITS):
        self.client, self.server = PrpcClient(limits, 2**26), PrpcServer(context_of(limits))
        self.last_id = 0
        if greeted:
            self.server.greet(30.0, False)
            assert self.to_client() == [Hello(30.0)]

    def to_client(self):
        return events_of(self.client, sent_by(self.server))

    def to_server(self):
        return events_of(self.server, sent_by(self.client))

    def frame(self, fields=None, payload=b"body", **extras):
        self.last_id += 1
        encoder = PrpcEncoder("a.B", "C")
        prepared = encoder.encode(self.last_id, payload, 5, fields, RequestExtras(**extras))
        assert len(prepared) > len(payload)
        return bytes(
            self.client.request(
                SimpleNamespace(correlation_id=self.last_id, oneway=False, is_blocking=True),
                prepared,
            )
        )

    def request(self, fields=None, **extras):
        return events_of(self.server, self.frame(fields, **extras))[-1]

    def stream(self, kind):
        """Open a stream; the first one has the id 1 at the client and 0 at the server."""
        request = self.request(streams=kind)
        self.server.accept_stream(request)
        if kind == UNARY:
            self.server.respond(request, b"")
        assert self.to_client()[0] == StreamOpened(self.last_id)
        return request


# -- hellos and notices -------------------------------------------------------------------------


def test_the_first_request_with_room_for_the_hello_carries_it():
    pair = Pair(greeted=False, limits=MessageLimits(body_bytes_max=200))
    assert b"evrpc-hello" not in pair.frame(payload=bytes(170))
    assert not pair.client.takes_frames
    hello, request = events_of(pair.server, pair.frame({"key": "value"}))
    assert (hello, request.user_fields, request.allows_shortcuts) == (
        Hello(30.0),
        {"key": "value"},
        True,
    )
    assert pair.client.takes_frames
    assert b"evrpc-hello" not in pair.frame()
    assert b"evrpc-hello" not in Pair().frame({"key": "v" * (codec.META_BYTES_MAX - 40)})


def test_a_server_greets_once_and_sends_goaways_only_after_that():
    pair = Pair(greeted=False)
    assert not pair.server.go_away(IDLE)
    assert not pair.server.greeted
    pair.server.greet(1.5, True)
    pair.server.greet(9.0, False)
    assert pair.server.go_away(IDLE)
    assert pair.server.go_away(STOPPING)
    assert pair.to_client() == [Hello(1.5), GoAway(False), GoAway(True), GoAway(False)]
    assert [type(each) for each in events_of(pair.server, pair.frame())] == [Request]


def test_a_token_comes_first_in_a_heartbeat_whose_refusal_ends_the_connection():
    pair = Pair(greeted=False)
    pair.client = PrpcClient(LIMITS, 0, b"secret")
    [ping] = pair.to_server()
    assert (ping.method, ping.correlation_id, ping.token) == ("Ping", PING_ID, b"secret")
    assert not ping.allows_shortcuts
    assert events_of(pair.client, connection_refusal(b"PRPC", "no")) == [Unauthenticated("no")]
    assert connection_refusal(b"GET ", "no") == b""


def test_only_the_reply_to_a_probe_is_an_event():
    pair = Pair()
    for call, count in ((None, 0), (SimpleNamespace(correlation_id=9), 1)):
        [ping] = events_of(pair.server, pair.client.ping(call))
        pair.server.respond(ping, b"")
        assert len(pair.to_client()) == count
    assert events_of(pair.client, codec.encode_reply(NOTICE_ID, b"", user_fields={"a": "b"})) == []


def test_a_bounded_number_of_cancels_waits_for_the_hello(monkeypatch):
    pair = Pair(greeted=False)
    monkeypatch.setattr("libevrpc.protocols.prpc.client.CANCELS_MAX", 3)
    for call_id in range(5):
        pair.client.cancel(call_id, expired=call_id == 1)
    assert pair.to_server() == []
    hello = {"evrpc-hello": "version=1;client_timeout_ms=30000"}
    events_of(pair.client, codec.encode_reply(NOTICE_ID, b"", user_fields=hello))
    pair.client.cancel(77, expired=False)
    cancelled = [CancelRequest.FromString(each.payload) for each in pair.to_server()]
    assert [each.correlation_id for each in cancelled] == [0, 1, 2, 77]
    assert [each.expired for each in cancelled] == [False, True, False, False]


@pytest.mark.parametrize("streams", [None, UNARY])
@pytest.mark.parametrize("size", [1, 100_000])
def test_only_the_time_out_of_a_prepared_request_is_changed(size, streams):
    def prepared(timeout_ms):
        encoder, extras = codec.PrpcEncoder("Foo", "add"), RequestExtras(b"more", streams=streams)
        return encoder.encode(7, bytes(size), timeout_ms, {"a": "b"}, extras)

    def meta_and_body(request):
        frame = bytes(getattr(request, "frame", request))
        _, body_bytes, meta_bytes = codec.HEADER.unpack_from(frame)
        meta_end = codec.HEADER_BYTES + meta_bytes
        meta = RpcMeta.FromString(frame[codec.HEADER_BYTES : meta_end])
        return type(request), body_bytes, meta, frame[meta_end:]

    changed = Pair().client.with_timeout(prepared(60_000), 0.0991)
    assert meta_and_body(changed) == meta_and_body(prepared(100))


def test_the_adapter_recognizes_both_magics():
    probe = prpc_adapter(context_of(LIMITS)).probe
    assert [probe(each) for each in (b"PRPC", b"STRM", b"PRI ")] == [Probe.YES] * 2 + [Probe.NO]


# -- calls --------------------------------------------------------------------------------------


def test_a_one_way_call_is_answered_without_its_result():
    pair = Pair()
    request = pair.request(oneway=True)
    assert (request.oneway, request.allows_shortcuts, request.user_fields) == (True, False, {})
    pair.server.respond(request, b"result")
    pair.server.respond(request, FAILURE)
    answers = [(each.payload, each.error_code) for each in pair.to_client()]
    assert answers == [(b"", 0), (b"", FAILURE.errno)]
    request.needs_ack = False  # as from a client of 0.5.0
    pair.server.respond(request, FAILURE)
    assert pair.to_client() == []


@pytest.mark.parametrize("fields", [{}, {"key": "value"}])
@pytest.mark.parametrize("compress_type", [0, CompressType.GZIP])
def test_a_reply_has_what_the_handler_has_set(fields, compress_type):
    pair = Pair()
    request = pair.request()
    assert pair.server.encode(ENTRY, request, b"result", None) == b"result"
    extras = SimpleNamespace(
        response_attachment=b"raw", response_fields=fields, compress_type=compress_type
    )
    response = pair.server.encode(ENTRY, request, b"result", extras)
    pair.server.respond(request, response)
    [reply] = pair.to_client()
    assert decompress(reply.compress_type, reply.payload, 100) == b"result"
    assert (reply.attachment, reply.user_fields) == (b"raw", fields or None)
    assert len(response) == len(reply.payload) + 3


def test_an_error_has_its_status_and_a_half_frame_is_expected():
    pair = Pair()
    pair.server.respond(pair.request(), FAILURE)
    data = sent_by(pair.server)
    assert events_of(pair.client, data[:-2]) == []
    assert (pair.client.partial, pair.client.expected_bytes()) == (True, (2, len(data) - 2))
    [reply] = events_of(pair.client, data[-2:])
    assert (reply.error_text, reply.user_fields) == ("not here", {"grpc-status": "5"})


# -- opening a stream ---------------------------------------------------------------------------


def test_a_streaming_call_from_its_offer_to_its_reply():
    pair = Pair()
    client, server, request = pair.client, pair.server, pair.request(streams=BOTH_STREAMS)
    assert not client.has_room(1)
    assert server.accepts_messages(request)
    server.send_headers(request, {"too": "early"}, 0)
    server.accept_stream(request)
    server.accept_stream(request)
    assert not server.send_headers(request, {"key": "value"}, 0)
    server.send_headers(request, {"too long": "v" * codec.META_BYTES_MAX}, 0)
    server.send_message(0, b"down")
    assert pair.to_client() == [StreamOpened(1), Headers(1, {"key": "value"}), Message(1, b"down")]
    assert client.has_room(1)
    client.send_message(1, b"up")
    client.end_stream(1)
    assert pair.to_server() == [Message(0, b"up"), StreamEnd(0)]
    server.respond(request, b"result")
    [closed] = server.take_events()
    assert (closed.error.code, closed.drop) == (StatusCode.CANCELLED, True)
    [reply] = pair.to_client()
    assert (reply.correlation_id, reply.payload) == (1, b"result")
    assert client.stream_counts() == server.stream_counts() == (0, 0)


def test_steps_for_a_stream_that_has_ended_do_nothing():
    client = Pair().client
    client.send_message(1, b"late")
    client.consumed(1, 4)
    client.end_stream(1)
    assert not client.close_stream(1, None, True)
    assert not client.has_room(1)
    assert (sent_by(client), client.take_events()) == (b"", [])


def test_only_data_for_an_unknown_stream_is_answered_with_a_reset():
    server = Pair().server
    server.receive(stream_frame(5, CLOSE, source_stream_id=9) + stream_frame(5, DATA))
    assert sent_by(server) == b""
    server.receive(stream_frame(5, DATA, source_stream_id=9))
    assert sent_by(server) == stream_frame(9, RST)


def test_an_end_before_the_acceptance_is_sent_after_it():
    pair = Pair()
    request = pair.request(streams=BOTH_STREAMS)
    pair.client.end_stream(1)
    assert pair.to_server() == []
    pair.server.accept_stream(request)
    pair.to_client()
    assert pair.to_server() == [StreamEnd(0)]


@pytest.mark.parametrize("outcome", [FAILURE, b"not accepted"])
def test_a_reply_without_an_acceptance_ends_the_call(outcome):
    pair = Pair()
    pair.server.respond(pair.request(streams=UNARY), outcome)
    assert [type(each) for each in pair.to_client()] == [Reply]


def test_an_acceptance_of_another_kind_or_no_reply_at_all_ends_the_call():
    pair = Pair()
    pair.frame(streams=BOTH_STREAMS)
    settings = codec.RpcMeta(stream_settings=codec.stream_settings(0, UNARY))
    accepted = codec.with_fields(codec.encode_reply(1, b""), settings)
    assert [type(each) for each in events_of(pair.client, stream_frame(1, DATA, accepted))] == [
        Reply
    ]
    for data in (b"junk", codec.encode_request("a.B", "C", 1, b"", timeout_ms=1)):
        [reply] = events_of(pair.client, stream_frame(1, DATA, data))
        assert (reply.correlation_id, reply.error_code) == (1, Errno.BAD_RESPONSE)


def test_an_offer_of_several_streams_is_rejected():
    pair = Pair()
    more = RpcMeta(stream_settings={"stream_id": 1, "extra_stream_ids": [2]})
    *_, rejected = events_of(pair.server, codec.with_fields(pair.frame(), more))
    assert isinstance(rejected, Rejected)
    assert rejected.error.errno == Errno.BAD_REQUEST


def test_what_a_handler_sends_before_its_reply_follows_the_reply():
    pair = Pair()
    request = pair.request(streams=UNARY)
    pair.server.accept_stream(request)
    pair.server.send_message(0, b"early")
    assert pair.server.close_stream(0, None, True)
    assert sent_by(pair.server) == b""
    pair.server.respond(request, b"")
    opened, reply, message, closed = pair.to_client()
    assert (opened, type(reply), message) == (StreamOpened(1), Reply, Message(1, b"early"))
    assert (type(closed), closed.error) == (StreamClosed, None)
    assert pair.server.stream_counts() == (0, 1)
    assert pair.to_server() == []  # the client's CLOSE confirms the message
    assert pair.server.stream_counts() == (0, 0)


# -- flow control and limits --------------------------------------------------------------------


def test_a_sender_waits_until_a_quarter_of_its_window_is_consumed():
    pair = Pair()
    pair.stream(BOTH_STREAMS)
    for _ in range(8):
        pair.client.send_message(1, bytes(WINDOW_BYTES // 8))
    assert (pair.client.has_room(1), len(pair.to_server())) == (False, 8)
    pair.server.consumed(0, WINDOW_BYTES // 8)
    assert pair.to_client() == []
    pair.server.consumed(0, WINDOW_BYTES // 8)
    assert pair.to_client() == [Writable(1)]
    assert pair.client.has_room(1)


def test_without_a_first_feedback_one_more_message_passes_after_each_doubled_wait():
    pair = Pair(greeted=False)
    pair.stream(UNARY)
    client = pair.client
    for factor in (1, 2):
        client.send_message(1, bytes(WINDOW_BYTES))
        client.send_message(1, b"")  # no second timer is set
        [later] = client.take_events()
        assert (later.delay_s, client.has_room(1)) == (factor * FIRST_FEEDBACK_S, False)
        later.step()
        assert (client.take_events(), client.has_room(1)) == ([Writable(1)], True)
    client.send_message(1, b"x")
    later, _ = events_of(client, stream_frame(1, FEEDBACK, feedback={"consumed_size": 1}))
    later.step()
    assert (client.take_events(), client.has_room(1)) == ([], False)


def test_a_message_may_come_in_several_frames_and_unknown_frames_are_ignored():
    pair = Pair()
    pair.stream(UNARY)
    data = stream_frame(0, DATA, b"a", has_continuation=True) + stream_frame(0, 0)
    assert events_of(pair.server, data + stream_frame(0, DATA, b"b")) == [Message(0, b"ab")]


@pytest.mark.parametrize(
    ("kind", "data", "text"),
    [
        (BOTH_STREAMS, stream_frame(0, DATA, bytes(200)), "ignores the stream's window"),
        (UNARY, stream_frame(0, DATA, bytes(200)), "stream_buffer_bytes_max"),
        (UNARY, stream_frame(0, DATA), "over 3 messages"),
        (UNARY, stream_frame(0, DATA, bytes(300), has_continuation=True), "over 1000 bytes"),
    ],
    ids=["window", "buffer", "messages", "one message"],
)
def test_a_stream_that_holds_too_much_is_reset(monkeypatch, kind, data, text):
    monkeypatch.setattr(streams, "UNCONSUMED_BYTES_MAX", 300)
    monkeypatch.setattr(streams, "MESSAGES_MAX", 3)
    pair = Pair()
    context = context_of(MessageLimits(body_bytes_max=1000 + codec.META_ROOM_BYTES))
    pair.server = PrpcServer(replace(context, stream_buffer_bytes_max=300))
    pair.server.greet(30.0, False)
    pair.stream(kind)
    closed = events_of(pair.server, data * 5)[-1]
    assert closed.error.code is StatusCode.RESOURCE_EXHAUSTED
    assert text in closed.error.text
    assert kinds_sent_by(pair.server) == [RST]


# -- the end of a raw stream --------------------------------------------------------------------


def closed_with_a_message(greeted=True):
    pair = Pair(greeted)
    pair.stream(UNARY)
    pair.client.send_message(1, b"last")
    assert pair.client.close_stream(1, None, True)
    assert (pair.client.unconfirmed_bytes(1), pair.client.unconfirmed_bytes(2)) == (4, 0)
    return pair


def test_feedback_confirms_the_last_messages_and_a_server_does_not_answer_close():
    pair = closed_with_a_message()
    assert pair.to_server() == [Message(0, b"last"), StreamClosed(0, None, True, True)]
    assert sent_by(pair.server) == b""
    for consumed, left in ((3, 1), (4, 0)):
        pair.client.receive(stream_frame(1, FEEDBACK, feedback={"consumed_size": consumed}))
        assert pair.client.unconfirmed_bytes() == pair.client.stream_counts()[1] == left


@pytest.mark.parametrize("greeted", [True, False])
def test_a_reset_reports_lost_messages_and_that_of_brpc_the_second_time(greeted):
    client = closed_with_a_message(greeted).client
    if not greeted:
        assert events_of(client, stream_frame(1, RST)) == []
    assert events_of(client, stream_frame(1, RST)) == [
        MessagesLost("the peer has reset the stream")
    ]


def test_the_end_of_the_connection_reports_lost_messages_once():
    client = closed_with_a_message().client
    client.settle(None, "gone")
    client.settle(1, "gone")
    assert client.take_events() == [MessagesLost("gone")]


@pytest.mark.parametrize(
    ("error", "message", "kind", "kept"),
    [(None, b"", CLOSE, 0), (None, b"last", CLOSE, 1), (FAILURE, b"last", RST, 0)],
)
def test_the_end_is_held_back_from_a_brpc_client(error, message, kind, kept):
    pair = Pair(greeted=False)
    pair.stream(UNARY)
    pair.server.send_message(0, message)
    pair.server.close_stream(0, error, error is None)
    assert kinds_sent_by(pair.server) == [DATA]
    [later] = pair.server.take_events()
    assert isinstance(later, Later)
    later.step()
    later.step()
    assert (kinds_sent_by(pair.server), pair.server.stream_counts()) == ([kind], (0, kept))


def test_the_first_frame_of_a_brpc_client_lets_the_end_be_sent_at_once():
    pair = Pair(greeted=False)
    pair.stream(UNARY)
    assert events_of(pair.server, stream_frame(0, DATA, b"a")) == [Message(0, b"a")]
    pair.server.close_stream(0, None, True)
    assert kinds_sent_by(pair.server) == [CLOSE]


def test_a_server_keeps_a_bounded_number_of_unconfirmed_streams():
    pair = Pair()
    for _ in range(CLOSING_MAX + 3):
        stream_id = pair.stream(UNARY).stream_id
        pair.server.send_message(stream_id, b"a")
        pair.server.close_stream(stream_id, None, True)
        sent_by(pair.server)
    assert pair.server.stream_counts() == (0, CLOSING_MAX)


def test_only_a_client_with_the_extensions_is_told_of_an_awaited_call():
    pair = Pair()
    request = pair.request()
    pair.server.report_awaiting(request, "shop.Stock.count")
    assert pair.to_client()[-1] == Awaiting(1, "shop.Stock.count")
    plain = Pair(greeted=False).server
    plain.report_awaiting(request, "shop.Stock.count")
    assert sent_by(plain) == b""
