"""Damaged requests are read as h11 reads them, or refused: a second opinion on where they end."""

from collections import Counter
from itertools import pairwise
from random import Random
from typing import NamedTuple

import h11
import pytest

from libevrpc.protocols.http.http1 import HttpConnection
from libevrpc.protocols.http.messages import HttpLimits, HttpReply, HttpRequest

pytestmark = pytest.mark.slow

CASES = 5000
HEADERS = [
    b"Accept: */*",
    b"X-A:  1 \t",
    b"X-A:",
    b"X-U: \xc3\xa9",
    b"Connection: close",
    b"Connection: Upgrade\r\nUpgrade: h2c",
    b"Expect: 100-continue",
]
BODIES = [
    b"\r\n",
    b"Content-Length: 7\r\n\r\n0\r\n\r\nab",
    b"Transfer-Encoding: chunked\r\n\r\n4\r\n\r\n\r\n\r\nA;x=y\r\n0123456789\r\n0\r\n\r\n",
    b"transfer-encoding: Chunked\r\n\r\n01\r\na\r\n0\r\nTrailer: z\r\n\r\n",
]
DAMAGE = [
    b"",
    *(bytes([byte]) for byte in b'\r\n \t:;,"0159fx+-\x00\x0b\x7f\xa0'),
    b"\r\n",
    b"\r\n ",
    b"\r\nHost: b",
    b"\r\nContent-Length: 3",
    # With a line end, since h11 checks this value even among the trailers, which we ignore.
    b"\r\nTransfer-Encoding: chunked\r\nX-B:",
]


class Reading(NamedTuple):
    method: str
    headers: dict[str, str]
    waits: bool
    body: bytes
    behind: bytes
    closing: bool


def request_of(random: Random) -> bytes:
    """Return a valid request, and the start of the next one."""
    line = random.choice([b"POST /a?b HTTP/1.1", b"FROB * HTTP/1.1"])
    headers = random.choices(HEADERS, k=random.randrange(4))
    return b"\r\n".join([line, b"Host: a", *headers, random.choice(BODIES)]) + b"GET /\r\n\r\n"


def damaged(data: bytes, random: Random) -> bytes:
    for _ in range(random.randint(1, 3)):
        at = random.randrange(1, len(data))
        data = data[:at] + random.choice(DAMAGE) + data[at + random.randrange(2) :]
    return data


def ours(data: bytes, random: Random) -> Reading | None:
    """Return how `HttpConnection` reads it in random pieces; None: refused or incomplete."""
    connection = HttpConnection(HttpLimits())
    for start, end in pairwise([0, *sorted(random.sample(range(1, len(data)), 3)), len(data)]):
        connection.receive(data[start:end])
        items = list(iter(connection.next, None))
        if items and isinstance(request := items[-1], HttpRequest):
            head, behind = request.head, connection.behind + data[end:]
            connection.respond(HttpReply(200))
            headers = {name: value.lower() for name, value in head.headers.items()}
            return Reading(
                head.method, headers, head.waits, request.body, behind, connection.closing
            )
        if connection.whole:
            break
    return None


def theirs(data: bytes) -> Reading | None:
    """Return how h11 reads it; None: refused or incomplete."""
    peer = h11.Connection(h11.SERVER)
    peer.receive_data(data)
    try:
        request, body = peer.next_event(), b""
        waits = peer.they_are_waiting_for_100_continue
        while isinstance(event := peer.next_event(), h11.Data):
            body += event.data
    except h11.RemoteProtocolError:
        return None
    if not (isinstance(request, h11.Request) and isinstance(event, h11.EndOfMessage)):
        return None
    values: dict[str, list[str]] = {}
    for name, value in request.headers:
        text = value.decode(errors="ignore")
        values.setdefault(name.decode(), []).append(
            text if text.encode() == value else value.decode("latin-1")
        )
    headers = {name: ", ".join(texts).lower() for name, texts in values.items()}
    peer.send(h11.Response(status_code=200, headers=[]))  # this declines an upgrade
    closing = peer.their_state is h11.MUST_CLOSE
    return Reading(request.method.decode(), headers, waits, body, peer.trailing_data[0], closing)


def test_valid_requests_are_read_as_h11_reads_them() -> None:
    random = Random(1)
    for _ in range(CASES // 10):
        data = request_of(random)
        assert ours(data, random) == theirs(data) is not None, data


def test_a_damaged_request_is_refused_or_read_as_h11_reads_it() -> None:
    """We refuse more than h11 does: folded lines, control characters, a repeated length."""
    random = Random(2)
    taken: Counter[bool] = Counter()
    for _ in range(CASES):
        data = damaged(request_of(random), random)
        reading = ours(data, random)
        assert reading is None or reading == theirs(data), data
        taken[reading is not None] += 1
    assert min(taken[True], taken[False]) > CASES // 10
