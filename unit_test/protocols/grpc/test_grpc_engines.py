"""Both engines of gRPC without sockets, in the cases that depend on the order of their steps."""

import copy
import zlib
from dataclasses import replace
from types import SimpleNamespace

import pytest
from fuzz.oracle.conversations import server_engine
from google.protobuf import descriptor_pb2, descriptor_pool
from h2 import events
from h2.errors import ErrorCodes

from libevrpc.encoding.compress import CompressType, decompress
from libevrpc.errors import STATUS_ERRNO_BASE, Errno, RpcError, StatusCode
from libevrpc.gen.reflection_pb2 import Answer, Query
from libevrpc.protocols.engine import NO_DEADLINE_S, RequestExtras
from libevrpc.protocols.events import (
    BOTH_STREAMS,
    UNARY,
    Broken,
    GoAway,
    Handshake,
    Later,
    MessageLimits,
    Rejected,
    Request,
    Returned,
)
from libevrpc.protocols.grpc import builtin, headers
from libevrpc.protocols.grpc import client as client_module
from libevrpc.protocols.grpc.client import GrpcClient, GrpcEncoder
from libevrpc.protocols.grpc.messages import PREFIX
from libevrpc.protocols.grpc.server import GrpcServer
from libevrpc.protocols.http.call_mapping import compression_of
from libevrpc.protocols.http2.connection import WINDOW_BYTES
from libevrpc.protocols.http2.frames import AWAITING, DATA, HEADERS, SETTINGS, frame
from libevrpc.protocols.http2.sending import SHORT_BYTES
from libevrpc.protocols.metadata import fields_of, pairs_of
from unit_test.support.contexts import context_of
from unit_test.support.http2 import EMPTY, Peer, Wire, request_frames

REFLECTION = "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo"


class Ends:
    """An engine, and a peer whose frames the test chooses."""

    def __init__(self, engine):
        self.engine = engine
        self.peer = Peer(SimpleNamespace(close=None), client=isinstance(engine, GrpcServer))
        self.exchange()

    def exchange(self):
        """Deliver both ways; return the events of the engine, and keep those of the peer."""
        self.engine.receive(self.peer.data_to_send())
        self.seen = []
        while frames := self.engine.data_to_send():
            self.seen += self.peer.receive_data(b"".join(map(bytes, frames)))
        return [each for each in self.engine.take_events() if not isinstance(each, Handshake)]

    def status(self):
        found = [pair for each in self.seen for pair in getattr(each, "headers", ())]
        return headers.read_status(dict(found))


def server_ends(streams=None, **context):
    """Without `streams`, the server has no methods."""
    if streams is not None:
        entry = SimpleNamespace(service="kinds.Kinds", method="One", shape=None, streams=streams)
        context["find_method"] = lambda *_: entry
    return Ends(GrpcServer(replace(context_of(MessageLimits()), **context)))


def client_ends(streams=None, now_s=0.0):
    """Return a client whose call 1, with a deadline at 10 s, has reached its peer."""
    times = iter([0.0])
    engine = GrpcClient(MessageLimits(), ("http", "a"), lambda: b"", lambda: next(times, now_s))
    ends = Ends(engine)
    start(engine, 1, streams)
    ends.exchange()
    return ends


def start(engine, call_id, streams=None):
    prepared = GrpcEncoder("a.B", "C", 0).encode(
        call_id, b"", 0, None, RequestExtras(streams=streams)
    )
    engine.request(SimpleNamespace(correlation_id=call_id, deadline_s=10.0), prepared)


# -- the client ---------------------------------------------------------------------------------


@pytest.mark.parametrize("size", [1, SHORT_BYTES + 1])
@pytest.mark.parametrize("has_ended", [False, True])
def test_a_message_of_an_earlier_try_waits_with_its_stream(size, has_ended):
    ends = client_ends()
    ends.engine.peer_streams_max = 1
    start(ends.engine, 2, BOTH_STREAMS)
    ends.engine.send_message(2, bytes(size))
    if has_ended:
        ends.engine.end_stream(2)
    ends.engine.cancel(1, False)
    ends.exchange()
    data = b"".join(each.data for each in ends.seen if isinstance(each, events.DataReceived))
    assert data == PREFIX.pack(0, size) + bytes(size)
    assert any(isinstance(each, events.StreamEnded) for each in ends.seen) == has_ended


def test_steps_for_a_call_that_has_ended_send_nothing():
    for engine in (client_ends().engine, server_ends().engine):
        engine.send_message(9, b"late")
        engine.consumed(9, 4)
        assert engine.data_to_send() == []
    engine = client_ends().engine
    engine.cancel(9, False)
    engine.end_stream(9)
    assert engine.data_to_send() == []


def test_a_probe_is_answered_by_the_acknowledgement_of_settings():
    ends = client_ends()
    ends.engine.ping(None)
    ends.engine.ping(SimpleNamespace(correlation_id=5))
    ends.exchange()
    assert [each.correlation_id for each in ends.exchange()] == [5]


def test_a_broken_connection_sends_no_ping():
    engine = client_ends().engine
    engine.receive(bytes(9))
    assert [type(each) for each in engine.take_events()] == [Broken]
    engine.data_to_send()
    engine.ping(None)
    assert engine.data_to_send() == []


def test_a_client_replaces_its_connection_before_the_ids_run_out(monkeypatch):
    ends = client_ends()
    start(ends.engine, 2)
    monkeypatch.setattr(client_module, "NUMBER_MAX", 4)
    start(ends.engine, 3)
    assert ends.exchange() == [GoAway(stale=True), Returned(3)]


def test_a_reset_at_the_deadline_is_a_time_out():
    ends = client_ends(now_s=9.999)
    ends.peer.reset_stream(1, ErrorCodes.CANCEL)
    assert [each.error_code for each in ends.exchange()] == [Errno.TIMED_OUT]


def test_a_stream_that_has_sent_a_message_is_not_returned_for_another_try():
    ends = client_ends(BOTH_STREAMS)
    ends.engine.send_message(1, b"first")
    ends.peer.close_connection(0, b"stopping", 0)
    ends.engine.receive(ends.peer.data_to_send())
    goaway, reply = ends.engine.take_events()
    assert goaway == GoAway(stale=False)
    assert reply.error_code == STATUS_ERRNO_BASE + StatusCode.UNAVAILABLE


# -- the server ---------------------------------------------------------------------------------


@pytest.mark.parametrize("streams", [UNARY, BOTH_STREAMS])
def test_a_request_that_is_reset_within_its_read_is_no_call(streams):
    ends = server_ends(streams)
    ends.peer.call(EMPTY)
    ends.peer.reset_stream(1)
    assert not [each for each in ends.exchange() if isinstance(each, Request)]


def test_a_stream_that_fails_within_its_first_read_is_counted_as_refused():
    ends = server_ends(BOTH_STREAMS)
    ends.peer.call(EMPTY, end=False)
    ends.peer.call(PREFIX.pack(0, 2**30), end=False)
    found = [each for each in ends.exchange() if isinstance(each, Request | Rejected)]
    assert [type(each) for each in found] == [Request, Rejected]
    assert found[1].answered
    assert "limit" in ends.status().text


def test_a_bad_request_that_is_also_reset_is_refused_once():
    ends = server_ends(UNARY)
    ends.peer.call(EMPTY * 2)
    ends.peer.reset_stream(1)
    assert [type(each) for each in ends.exchange()] == [Rejected]


def test_another_spelling_of_a_path_is_refused():
    ends = server_ends(UNARY)
    ends.peer.call(EMPTY, {":path": "/Kinds/One"})
    [rejected] = ends.exchange()
    assert rejected.error.text.endswith("exactly /kinds.Kinds/One")


def test_an_encoded_slash_does_not_begin_a_path():
    ends = server_ends()
    ends.peer.call(EMPTY, {":path": "%2FFoo/Sum"})
    assert ends.exchange()[0].request.service == "/Foo"


@pytest.mark.parametrize(
    ("agent", "counts"),
    [("curl/8", True), ("grpc-tool libevrpc", True), ("a grpc-node-js/1.14.7", False)],
)
def test_a_number_that_another_library_has_got_and_may_pass_on_does_not_count(agent, counts):
    ends = server_ends(UNARY)
    ends.peer.call(EMPTY, {"user-agent": agent})
    [request] = ends.exchange()
    ends.engine.respond(request, RpcError(StatusCode.INTERNAL, "", errno=1003))
    ends.exchange()
    assert ("evrpc-errno", "1003") in ends.seen[0].headers
    assert (ends.status().errno == 1003) == counts


def test_what_arrives_while_the_trailers_wait_for_a_window_is_ignored():
    ends = server_ends(BOTH_STREAMS)
    ends.peer.call(EMPTY, end=False)
    request = ends.exchange()[0]
    ends.engine.send_message(1, bytes(WINDOW_BYTES))
    ends.engine.respond(request, RpcError(StatusCode.ABORTED, "enough"))
    ends.engine.send_message(1, b"too late")
    ends.exchange()
    ends.peer.send_data(1, EMPTY)
    assert ends.exchange() == []
    ends.peer.increment_flow_control_window(WINDOW_BYTES)
    ends.peer.increment_flow_control_window(WINDOW_BYTES, 1)
    ends.exchange()
    assert ends.status().text == "enough"


def test_a_broken_connection_sends_no_waiting_message():
    ends = server_ends(BOTH_STREAMS)
    ends.peer.call(EMPTY, end=False)
    ends.exchange()
    ends.engine.send_message(1, bytes(SHORT_BYTES))
    ends.engine.receive(bytes(9))
    ends.exchange()
    assert not [each for each in ends.seen if isinstance(each, events.DataReceived)]


def test_a_health_watch_ends_when_its_token_is_removed():
    tokens = [b""]
    ends = server_ends(token_fits=lambda token: token in tokens)
    for _ in range(2):
        ends.peer.call(EMPTY, {":path": builtin.WATCH})
    [later] = ends.exchange()
    assert isinstance(later, Later)
    later.step()
    [later] = ends.exchange()
    assert not [each for each in ends.seen if isinstance(each, events.DataReceived)]  # no change
    tokens.clear()
    later.step()
    assert ends.exchange() == []
    assert ends.status().code is StatusCode.UNAUTHENTICATED


def services_with_an_extension():
    """Return a service whose file imports another one twice, once by way of a third."""
    pool, kind = descriptor_pool.DescriptorPool(), descriptor_pb2.FileDescriptorProto
    base = {"name": "Base", "extension_range": [{"start": 10, "end": 20}]}
    extension = {"name": "more", "number": 11, "extendee": ".Base", "type": 5, "label": 1}
    padded = {
        "name": "S",
        "method": [{"name": "M" * WINDOW_BYTES, "input_type": ".Base", "output_type": ".Base"}],
    }
    pool.Add(kind(name="base", message_type=[base]))
    pool.Add(kind(name="more", dependency=["base"], extension=[extension]))
    pool.Add(kind(name="service", dependency=["base", "more"], service=[padded]))
    return {"S": pool.FindServiceByName("S")}


def test_reflection_finds_the_file_of_an_extension():
    offers = services_with_an_extension()
    context = replace(context_of(MessageLimits()), services_for=lambda names: offers)
    query = Query(extension={"type": "Base", "number": 11}).SerializeToString()
    files = Answer.FromString(builtin.respond(context, REFLECTION, query)).files.protos
    assert [descriptor_pb2.FileDescriptorProto.FromString(each).name for each in files] == [
        "more",
        "base",
    ]


@pytest.mark.parametrize("count", [1, 2])
def test_one_long_reflection_answer_may_wait_but_not_two(count):
    offers = services_with_an_extension()
    ends = server_ends(services_for=lambda names: offers, unsent_bytes_max=1024)
    query = Query(file="service").SerializeToString()
    ends.peer.call((PREFIX.pack(0, len(query)) + query) * count, {":path": REFLECTION})
    ends.peer.increment_flow_control_window(2**20)
    ends.peer.increment_flow_control_window(2**20, 1)
    ends.exchange()
    error = ends.status()
    assert error is None if count == 1 else "unsent_bytes_max" in error.text


# -- compression and statuses -------------------------------------------------------------------


@pytest.mark.parametrize(
    ("accepted", "wanted", "announced", "expected"),
    [
        ("gzip,deflate", CompressType.ZLIB, None, "deflate"),
        ("gzip", CompressType.ZLIB, None, "gzip"),
        ("identity", CompressType.GZIP, None, None),
        ("gzip,deflate", CompressType.GZIP, CompressType.ZLIB, "deflate"),
        ("gzip", CompressType.GZIP, 0, None),
    ],
)
def test_a_stream_has_one_compression_that_its_client_reads(accepted, wanted, announced, expected):
    wire = Wire(server_engine())
    more = {":path": "/a.B/Many", "grpc-accept-encoding": accepted}
    [request], engine = wire.feed(request_frames(1, more, None, False)).events, wire.engine
    early = engine.deflated(1, b"early", wanted)  # by another thread, before the headers
    if announced is not None:
        engine.send_headers(request, {}, announced)
        engine.send_headers(request, {"too": "late"}, CompressType.GZIP)
    engine.send_message(1, early)
    wire.step(engine.send_message, 1, engine.deflated(1, b"late", wanted))
    assert wire.headers(1).get("grpc-encoding") == expected
    assert len(wire.of(HEADERS)) == 1
    kind = compression_of(expected)
    sent = [decompress(each[0] * kind, each[5:], 99) for _, each in wire.of(DATA)]
    assert sent == [b"early", b"late"]
    assert wire.of(DATA)[1][1][0] == bool(expected)


def test_a_client_compresses_a_stream_as_its_request_says():
    engine = client_ends().engine
    extras = RequestExtras(streams=BOTH_STREAMS, compress_type=CompressType.ZLIB)
    prepared = GrpcEncoder("a.B", "C", 0).encode(2, b"", 0, None, extras)
    engine.request(SimpleNamespace(correlation_id=2, deadline_s=NO_DEADLINE_S), prepared)
    assert zlib.decompress(engine.deflated(2, b"a", CompressType.GZIP)) == b"a"
    assert engine.deflated(9, b"a", CompressType.GZIP) == b"a"
    assert b"grpc-timeout" not in engine.data_to_send()[0]


def test_our_clients_keep_their_code_where_grpc_prescribes_another():
    error = RpcError.from_errno(Errno.BAD_REQUEST, "")._over_grpc_(StatusCode.INTERNAL)
    trailers = dict(headers.write_status(error))
    found = headers.read_status(dict([headers.ACCEPT_ENCODING], **trailers))
    assert (trailers["grpc-status"], found.code, found.errno) == ("13", error.code, error.errno)
    plain = RpcError(StatusCode.NOT_FOUND, "a", details={"grpc-retry-pushback-ms": "5"})
    assert [name for name, _ in headers.write_status(plain)][2:] == ["grpc-retry-pushback-ms"]


def test_metadata_of_grpcio_passes_unchanged():
    given = [(b"a", b"1"), ("k-bin", b"\xff"), ("a", "2,3"), ("k-bin", b"")]
    sent = headers.write_metadata(copy.deepcopy(fields_of(given)))
    expected = (("a", "1"), ("a", "2,3"), ("k-bin", b"\xff"), ("k-bin", b""))
    assert pairs_of(headers.read_metadata(sent)) == expected


def test_a_notice_for_a_call_that_has_ended_is_ignored():
    client = GrpcClient(MessageLimits(), ("http", "host"), bytes, float)
    client.receive(frame(SETTINGS, 0, 0))
    client.take_events()
    client.receive(frame(AWAITING, 0, 1, b"shop.Stock.count"))
    assert (client.take_events(), client.is_broken) == ([], False)


def test_the_health_is_no_longer_checked_for_a_watch_that_its_client_has_cancelled():
    ends = server_ends()
    ends.peer.call(EMPTY, {":path": builtin.WATCH})
    [later] = ends.exchange()
    ends.peer.reset_stream(1, ErrorCodes.CANCEL)
    ends.exchange()
    later.step()
    assert ends.exchange() == []
