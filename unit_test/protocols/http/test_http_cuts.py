"""HTTP, PRPC and pages mixed on one connection: the answers do not depend on how bytes arrive."""

import math
from itertools import pairwise
from typing import Any

import pytest
from fuzz.offline import OfflineConnection
from hypothesis import given, settings
from hypothesis import strategies as st

from libevrpc.protocols.engine import Response
from libevrpc.protocols.events import Broken, Close, Handshake, MessageLimits, Rejected, Request
from libevrpc.protocols.http.messages import HttpReply
from libevrpc.protocols.http.server import HttpServer
from libevrpc.protocols.prpc.codec import encode_request
from libevrpc.server.connection.adapters import ADAPTERS
from unit_test.protocols.http.http_peer import post
from unit_test.support.contexts import connection_of, context_of

CHUNKED = (
    b"POST /Foo/Sum HTTP/1.1\r\nHost: a\r\nContent-Type: application/json\r\n"
    b"Transfer-Encoding: chunked\r\n\r\n3\r\n[1,\r\n2\r\n2]\r\n0\r\n\r\n"
)
MESSAGES = [
    post("/Foo/Sum", "[1,2]"),
    post("/Foo/Sum", b"x" * 300, "Content-Type: application/json\r\nX-Timeout-Ms: 5\r\n"),
    CHUNKED,
    b"GET /health HTTP/1.1\r\nHost: a\r\n\r\n",
    b"HEAD /health HTTP/1.1\r\nHost: a\r\n\r\n",
    b"\r\nGET /nothing HTTP/1.1\r\nHost: localhost\r\n\r\n",
    post("/Foo/Sum", "text", ""),
    encode_request("Foo", "Sum", 7, b"body", timeout_ms=5),
]
LAST = [
    b"",
    b"GET /health HTTP/1.0\r\n\r\n",
    b"GET / HTTP/1.1\r\n\r\nGET /health HTTP/1.1\r\nHost: a\r\n\r\n",
    post("/Foo/Sum", "[]", "Connection: close\r\nContent-Type: application/json\r\n"),
    b"POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\nzz",
    b"\x00\x01\x02\x03",
]


def switch() -> OfflineConnection:
    context = context_of(MessageLimits(body_bytes_max=2000, header_bytes_max=1000))
    return connection_of(context.limits, ADAPTERS["http"].make(context))


def happened(pieces: list[bytes], patience: int) -> list[Any]:
    """Feed the pieces, answering a call after `patience` more of them; return what was seen."""
    decoder = switch()
    seen: list[Any] = []
    owed: list[tuple[float, Request]] = []

    def take(events: list[Any], place: float) -> None:
        for event in events:
            if isinstance(event, Request) and isinstance(event.engine, HttpServer):
                seen.append((event.service, event.method, event.payload, event.timeout_ms))
                owed.append((place + patience, event))
            elif isinstance(event, Request):
                seen.append(("prpc", event.correlation_id, event.payload))
            elif isinstance(event, Rejected):
                seen.append(("refused", event.request.service, event.error.errno))
            elif isinstance(event, Broken | Close):
                seen.append((type(event).__name__,))
            elif isinstance(event, bytes):
                seen.append((event,))
            else:
                assert isinstance(event, Handshake)

    def settle(place: float) -> None:
        while owed and owed[0][0] <= place:
            _, request = owed.pop(0)
            take(decoder.respond(request, Response(4, HttpReply.text(200, "done"))), place)

    for place, piece in enumerate(pieces):
        take(decoder.receive_data(piece), place)
        settle(place)
    settle(math.inf)
    return seen


@pytest.mark.slow
@settings(max_examples=100)
@given(
    st.lists(st.sampled_from(MESSAGES), max_size=6),
    st.sampled_from(LAST),
    st.lists(st.integers(0, 2000), max_size=12),
    st.integers(0, 3),
)
def test_the_answers_are_those_of_the_uncut_stream(
    messages: list[bytes], last: bytes, cuts: list[int], patience: int
) -> None:
    stream = b"".join(messages) + last
    places = sorted({cut % len(stream) for cut in cuts}) if stream else []
    edges = [0, *places, len(stream)]
    pieces = [stream[a:b] for a, b in pairwise(edges) if a < b]
    assert happened(pieces, patience) == happened([stream] if stream else [], 0)


def test_the_examples_answer_as_meant() -> None:
    seen = happened([b"".join(MESSAGES)], 0)
    assert [each for each in seen if each[0] == "Foo"] == [
        ("Foo", "Sum", b"[1,2]", 0),
        ("Foo", "Sum", b"x" * 300, 5),
        ("Foo", "Sum", b"[1,2]", 0),
    ]
    assert seen[-1] == ("prpc", 7, b"body")
    statuses = [each[0][9:12] for each in seen if isinstance(each[0], bytes)]
    assert statuses == [b"200"] * 5 + [b"404", b"404"]
    assert [each for each in seen if each[0] == "refused"] == [("refused", "Foo", 1001)]
    for last in LAST[1:]:
        assert happened([last], 0)[-1] in [("Broken",), ("Close",)]


def test_bytes_behind_the_last_request_are_ignored() -> None:
    engine = ADAPTERS["http"].make(context_of(MessageLimits())).open()
    engine.receive(LAST[1])
    assert len(engine.data_to_send()) == 1
    assert engine.take_events()[-1] == Close()
    engine.receive(MESSAGES[0])
    assert (engine.data_to_send(), engine.take_events(), engine.partial) == ([], [], False)
