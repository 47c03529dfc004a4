"""Each flood ends its own connection by a GOAWAY, and no proper use counts as one."""

import contextlib
import threading

import pytest
from fuzz.oracle.conversations import server_engine

from libevrpc.protocols.events import Request
from libevrpc.protocols.http2.floods import FloodLimit
from libevrpc.protocols.http2.frames import (
    CONTINUATION,
    DATA,
    END_HEADERS,
    GOAWAY,
    HEADERS,
    PING,
    PREFACE,
    PRIORITY,
    RST_STREAM,
    SETTINGS,
    WINDOW_UPDATE,
    ErrorCode,
    Http2Error,
    frame,
)
from unit_test.support.http2 import Wire, frames_in, request_frames
from unit_test.support.rpc import WAIT_S, Raw
from unit_test.support.streams import KINDS, Kinds, message

COUNT = 30_000
MANY = {":path": "/kinds.Kinds/Both"}
OPEN = request_frames(1, data=None, end=False)


def each_stream(make):
    return lambda: b"".join(map(make, range(1, 2 * COUNT, 2)))


def renumbered(data):
    """Return a function that gives these frames for any stream; that is quicker than encoding."""
    parts = frames_in(data)
    return lambda number: b"".join(
        frame(kind, flags, number, body) for kind, flags, _, body in parts
    )


FLOODS = {
    "resets": each_stream(renumbered(request_frames(1) + frame(RST_STREAM, 0, 1, bytes(4)))),
    "provoked resets": each_stream(renumbered(OPEN + frame(WINDOW_UPDATE, 0, 1, bytes(4)))),
    "bad messages": each_stream(renumbered(request_frames(1, MANY, b"\2" + bytes(4), False))),
    "streams": each_stream(renumbered(OPEN)),
    "PING": lambda: frame(PING, 0, 0, bytes(8)) * COUNT,
    "SETTINGS": lambda: frame(SETTINGS, 0, 0) * COUNT,
    "WINDOW_UPDATE": lambda: frame(WINDOW_UPDATE, 0, 0, b"\0\0\0\1") * COUNT,
    "empty DATA": lambda: OPEN + frame(DATA, 0, 1) * COUNT,
    "PRIORITY": lambda: frame(PRIORITY, 0, 1, bytes(5)) * COUNT,
    "unknown": lambda: frame(99, 0, 0) * COUNT,
    "empty CONTINUATION": lambda: frame(HEADERS, 0, 1) + frame(CONTINUATION, 0, 1) * COUNT,
    "long CONTINUATION": lambda: (
        frame(HEADERS, 0, 1) + frame(CONTINUATION, 0, 1, bytes(2**14)) * 99
    ),
    "expansion": lambda: frame(
        HEADERS, END_HEADERS, 1, b"\x40\1a\x7e" + bytes(126) + b"\xbe" * COUNT
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("kind", FLOODS)
def test_a_flood_takes_little_memory(kind, memory_used):
    data, wire = FLOODS[kind](), Wire(server_engine(clock=float))
    with memory_used() as memory:
        for at in range(0, len(data), 2**15):
            if 0 in wire.feed(data[at : at + 2**15]).errors():
                break
    assert wire.errors()[0] == "ENHANCE_YOUR_CALM"
    assert memory.peak_bytes < 4 * 2**20


@pytest.mark.slow
@pytest.mark.live
@pytest.mark.parametrize("kind", FLOODS)
def test_a_flood_gets_a_goaway_while_other_connections_are_served(rpc_serve, monkeypatch, kind):
    # The limits are for a second, in which a traced and busy machine may read too few frames.
    monkeypatch.setattr("libevrpc.protocols.http2.floods.SPAN_S", WAIT_S)
    served, data = rpc_serve(Kinds(), threads=1, calls_per_connection_max=8), FLOODS[kind]()
    with contextlib.closing(Raw(served.address).sock) as sock, sock.makefile("rb") as reader:
        flood = threading.Thread(target=sock.sendall, args=[PREFACE + frame(SETTINGS, 0, 0) + data])
        flood.start()
        assert served.client.stub(KINDS).One(message(b"a")).value == b"a"
        flood.join()  # the server reads on, so that no reset destroys its last frame
        kind, _, _, payload = frames_in(reader.read())[-1]
    assert (kind, payload[4:8]) == (GOAWAY, ErrorCode.ENHANCE_YOUR_CALM.to_bytes(4))


def test_a_limit_is_for_one_second_and_answers_are_free():
    now_s = 0.0
    limit = FloodLimit("things", 10, 2, lambda: now_s)
    for now_s, frames_sent, count in ((0.0, 0, 10), (1.0, 0, 10), (1.5, 51, 25)):  # noqa: B007
        for _ in range(count):
            limit.count(frames_sent)
    with pytest.raises(Http2Error, match="over 10 things within a second"):
        limit.count(51)


def test_a_ping_and_window_updates_for_each_call_are_no_flood():
    """That is what gRPC's client in Go sends."""
    wire, call = Wire(server_engine(clock=float)), renumbered(request_frames(1))
    beside = frame(PING, 0, 0, bytes(8)) + frame(WINDOW_UPDATE, 0, 0, b"\0\0\0\5") * 2
    for number in range(1, 3000, 2):
        [request] = wire.feed(call(number) + beside).of(Request)
        wire.step(wire.engine.respond, request, b"")


@pytest.mark.slow
def test_a_client_may_cancel_all_its_calls_at_once():
    wire, numbers = Wire(server_engine(3000, float)), range(1, 6000, 2)
    assert len(wire.feed(*map(renumbered(request_frames(1)), numbers)).of(Request)) == 3000
    assert not wire.feed(*(frame(RST_STREAM, 0, number, bytes(4)) for number in numbers)).sent
