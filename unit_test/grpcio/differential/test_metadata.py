"""Metadata, content types and time-outs, as each end sends and receives them."""

import asyncio
import socket

import grpc
import pytest
from h2 import events

from unit_test.grpcio.differential.oracle import connect, outcome, pairs, same, serving
from unit_test.support.grpcio_servers import handler
from unit_test.support.http2 import Peer
from unit_test.support.rpc import WAIT_S

pytestmark = pytest.mark.live

CARRIED = {
    "text": [("a_b.c-1", "b")],
    "empty": [("a", ""), ("a-bin", b"")],
    "commas": [("a", "b,c"), ("a-bin", b"\0,\xff")],
    "bytes": [("a", b"b")],
    "repeated": [("a", "1"), ("b", "2"), ("a", "1"), ("c-bin", b"1"), ("c-bin", b"22")],
    "long": [("a", "x" * 7000)],
    "gateway": [("grpc-metadata-a", "b"), ("grpc-custom", "c")],
    "of http": [("cookie", "a=b"), ("expect", "100-continue"), ("content-encoding", "gzip")],
    "of our http": [("x-timeout-ms", "1"), ("x-meta-a", "b"), ("log-id", "1"), ("origin", "a")],
    "token": [("authorization", "Bearer a")],
}
ONLY_IN_REQUESTS = {
    "none": [("a", None)],
    "key of bytes": [(b"a", "b")],
    "of the transport": [("te", "x"), ("content-type", "x"), ("user-agent", "x")],
    "of an outer call": [("grpc-message", "x"), ("grpc-previous-rpc-attempts", "1")],
}


def show(request, context):
    return repr(pairs(context.invocation_metadata())).encode()


def send_back(request, context):
    context.send_initial_metadata(CARRIED[request.decode()])
    context.set_trailing_metadata(CARRIED[request.decode()])
    return b""


SHOW = handler("unary_unary", show)
SEND_BACK = handler("unary_unary", send_back)


def requests_seen(channel):
    cases = CARRIED | ONLY_IN_REQUESTS
    return {name: outcome(channel, metadata=each) for name, each in cases.items()}


def responses_seen(channel):
    calls = {name: channel.unary_unary("/t.T/M").with_call(name.encode())[1] for name in CARRIED}
    return {
        name: (pairs(call.initial_metadata()), pairs(call.trailing_metadata()))
        for name, call in calls.items()
    }


EXCHANGES = pytest.mark.parametrize(
    ("method", "observe"), [(SHOW, requests_seen), (SEND_BACK, responses_seen)], ids=["up", "down"]
)


@pytest.mark.slow
@EXCHANGES
@pytest.mark.parametrize("aio", [False, True], ids=["plain", "async"])
def test_metadata_at_a_server(method, observe, aio):
    def program(library):
        with serving(library, aio, M=method) as site:
            return observe(site.channel)

    assert "grpc-metadata-a" in str(same(program)["gateway"])


@EXCHANGES
def test_metadata_at_a_channel(method, observe):
    def program(library, address):
        with connect(library, address) as channel:
            return observe(channel)

    with serving(grpc, M=method) as site:
        assert "grpc-metadata-a" in str(same(program, site.address)["gateway"])


def test_a_handler_can_send_none_as_a_value():
    def send_none(_, context):
        context.set_trailing_metadata([("a", None)])
        return b""

    def program(library):
        with serving(library, M=handler("unary_unary", send_none)) as site:
            return pairs(site.call()[1].trailing_metadata())

    assert same(program) == [("a", "")]


def test_a_gateway_can_pass_on_the_headers_of_its_http_request():
    def program(library, address):
        headers = [("connection", "keep-alive"), ("content-length", "0"), ("accept", "*/*")]
        with connect(library, address) as channel:
            return b"('accept', '*/*')" in outcome(channel, metadata=headers)

    with serving(grpc, M=SHOW) as site:
        assert same(program, site.address)


def test_an_asyncio_call_can_start_before_its_loop_runs():
    def program(library, address):
        with asyncio.Runner() as runner:
            loop = runner.get_loop()
            channel = connect(library.aio, address)
            call = channel.unary_unary("/t.T/M")(b"", metadata=[("a", "b")], timeout=WAIT_S)
            try:
                return loop.run_until_complete(call)
            finally:
                loop.run_until_complete(channel.close())

    with serving(grpc, M=SHOW) as site:
        assert same(program, site.address) == b"[('a', 'b')]"


def raw_call(address, headers):
    """Return the HTTP status, the status and the body that a call with these headers gets."""
    host, port = address.split(":")
    with socket.create_connection((host, port), WAIT_S) as sock:
        peer = Peer(sock)
        peer.call(b"\0\0\0\0\2{}", {":path": "/t.T/M", "te": "trailers"} | headers)
        arrived = peer.until(events.StreamEnded)
    fields = dict(field for each in arrived for field in getattr(each, "headers", ()))
    body = b"".join(each.data for each in arrived if isinstance(each, events.DataReceived))
    return fields[":status"], fields["grpc-status"], body


def test_content_subtypes_are_left_to_the_deserializer():
    endings = "", "+proto", "+json", "+msgpack", "+thrift", "+flatbuffers", ";a=b", "+proto; a=b"

    def program(library):
        with serving(library, M=handler("unary_unary", lambda request, _: request)) as site:
            types = (f"application/grpc{each}" for each in endings)
            return {each: raw_call(site.address, {"content-type": each}) for each in types}

    assert set(same(program).values()) == {("200", "0", b"\0\0\0\0\2{}")}


def test_only_grpc_timeout_sets_the_deadline():
    def seconds_left(_, context):
        return b"%d" % min(round(context.time_remaining(), -2), 10**6)

    cases = [{"grpc-timeout": each} for each in ("1H", "5M", "700S", "900000m", "99999999u")]
    cases += [{"x-timeout-ms": each} for each in ("1", "600000", "1.5")]
    cases += [{"grpc-timeout": "300S", "x-timeout-ms": "900000"}, {"grpc-encoding": "identity"}]

    def program(library):
        with serving(library, M=handler("unary_unary", seconds_left)) as site:
            return {str(each): raw_call(site.address, each) for each in cases}

    assert same(program)[str(cases[0])] == ("200", "0", b"\0\0\0\0\x043600")
