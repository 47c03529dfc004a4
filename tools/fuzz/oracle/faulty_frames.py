"""Frames that may break the rules: h2 and our server must come to the same verdict on each.

They differ in one direction on purpose: h2 ends the connection for faults of a single stream.
"""

import re
from random import Random
from typing import Any

import hpack
from h2 import events as theirs
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.exceptions import H2Error

from fuzz.oracle.conversations import request_head, server_engine
from libevrpc.protocols import events as ours
from libevrpc.protocols.grpc.messages import PREFIX
from libevrpc.protocols.http2 import frames
from libevrpc.protocols.http2.frames import frame

_ODD_FIELDS = (
    ("Upper", "a"), ("", "a"), ("a b", "a"), ("a", "b\nc"), ("a", "\0"), ("connection", "close"),
    ("te", "gzip"), ("te", "trailers"), (":path", "/a.B/One"), (":status", "200"), (":other", "a"),
    ("content-length", "6"), ("content-length", "7"), ("content-length", "x"), ("fine", "a"),
)  # fmt: skip
_NUMBERS = (0, 1, 2, 100, 2**14, 2**24, 2**31 - 1, 2**31)
_HARMLESS = re.compile(":authority|non-compliant data")
"""h2's texts for what we accept: we use no authority, and ignore a WINDOW_UPDATE's first bit."""
_OVERLOOKED = re.compile("PUSH_PROMISE|never opened|a request has the stream")
"""Our texts for connection errors that h2 lets pass: see RFC 9113, 8.4, 5.1 and 5.1.1."""


def _frame(rng: Random, encoder: Any, last_id: int) -> tuple[bytes, int]:
    """Return a frame, which is valid more often than not, and its stream."""
    kind = rng.choice((0, 0, 0, 0, 1, 1, 1, 1, 2, 3, 4, 6, 8, 8, rng.choice((5, 7, 9, 99))))
    stream_id, flags = max(1, last_id - rng.choice((0, 0, 0, 2))), 0
    payload = rng.choice(_NUMBERS[1:4] * 6 + _NUMBERS).to_bytes(4)
    if kind == frames.HEADERS or not last_id:
        fields = request_head("One")
        if rng.randrange(8) == 0:
            del fields[rng.randrange(len(fields))]
        if rng.randrange(4) == 0:
            fields.insert(rng.choice((0, 9, 9)), rng.choice(_ODD_FIELDS))
        kind, flags, stream_id = frames.HEADERS, frames.END_HEADERS, (last_id + 1) | 1
        if last_id and rng.randrange(8) == 0:
            fields, flags, stream_id = [rng.choice(_ODD_FIELDS)], flags | frames.END_STREAM, last_id
        payload = encoder.encode(fields)
    elif kind == frames.DATA:
        flags, payload = frames.END_STREAM, PREFIX.pack(0, 1) + rng.randbytes(1)
    elif kind == frames.SETTINGS:
        stream_id, payload = 0, rng.randrange(8).to_bytes(2) + payload
    elif kind == frames.PING:
        stream_id, payload = 0, payload * 2
    elif kind == frames.PRIORITY:
        payload = bytes(5)
    match rng.randrange(30):
        case 0:
            flags ^= 1 << rng.randrange(6)
        case 1:
            stream_id = rng.choice((0, 1, 2, last_id + 2))
        case 2:
            payload = payload[: rng.randrange(len(payload))]
        case 3:
            payload += rng.randbytes(1)
    return frame(kind, flags, stream_id, payload), stream_id


def _close_alike(engine: Any, peer: Any, found: list[Any], shown: str) -> None:
    """Reset the streams at h2 that we have ended; each must have been refused or cancelled."""
    for number, stream in list(peer.streams.items()):
        if stream.open and not engine.has_room(number):
            assert any(isinstance(e, ours.Rejected | ours.Cancelled) for e in found), shown
            peer.reset_stream(number)
    assert peer.open_inbound_streams <= 100  # this also makes h2 forget its closed streams


def compare_verdicts(rng: Random) -> int:
    """Send frames to both until one ends the connection; return their number."""
    engine, encoder = server_engine(), hpack.Encoder()
    peer = H2Connection(H2Configuration(client_side=False))
    peer.initiate_connection()
    sent, last_id = [frames.PREFACE + frame(frames.SETTINGS, 0, 0)], 0
    peer.receive_data(sent[0])
    engine.receive(sent[0])
    bodies: dict[int, bytes] = {}
    while len(sent) < 40:
        data, stream_id = _frame(rng, encoder, last_id)
        sent.append(data)
        last_id = max(last_id, stream_id * (data[3] == frames.HEADERS))
        engine.receive(data)
        found, shown = engine.take_events(), " ".join(each.hex() for each in sent[1:])
        broken = next((str(each.error) for each in found if isinstance(each, ours.Broken)), "")
        calls = {e.correlation_id: e.payload for e in found if isinstance(e, ours.Request)}
        try:
            expected = peer.receive_data(data)
        except H2Error as error:
            text = f"{type(error).__name__}: {error}"
            refused = broken or (stream_id and not (calls or engine.has_room(stream_id)))
            assert refused or _HARMLESS.search(text), f"only h2 refuses: {text}: {shown}"
            break
        if broken:
            assert _OVERLOOKED.search(broken), f"only we refuse: {broken}: {shown}"
            break
        for each in expected:
            if isinstance(each, theirs.DataReceived):
                bodies[each.stream_id] = bodies.get(each.stream_id, b"") + each.data
        ended = {each.stream_id for each in expected if isinstance(each, theirs.StreamEnded)}
        for number, payload in calls.items():
            assert number in ended, f"a call that has not ended: {shown}"
            assert bodies[number][5:] == payload, f"another message: {shown}"
        if any(isinstance(each, theirs.ConnectionTerminated) for each in expected):
            break
        _close_alike(engine, peer, found, shown)
    return len(sent) - 1
