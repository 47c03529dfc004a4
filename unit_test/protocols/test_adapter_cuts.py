"""PRPC beside a sticky protocol and one with several messages at once, at every cut."""

import re

import pytest
from fuzz.offline import OfflineConnection
from hypothesis import given, settings
from hypothesis import strategies as st

from libevrpc.errors import ProtocolError
from libevrpc.protocols.detection import PROBE_BYTES_MAX, Probe, ProtocolAdapter
from libevrpc.protocols.events import Broken, Dropped, Switch
from libevrpc.protocols.prpc.codec import PrpcDecoder, encode_request
from unit_test.protocols.prpc.prpc_frames import CUTS, SMALL, cut, decode, feed, frame
from unit_test.support.contexts import ToyEngine, connection_of

PRPC = encode_request("a.B", "C", 7, b"body", timeout_ms=5)
OTHER = encode_request("x.Y", "Z", 8, b"more", timeout_ms=0, attachment=b"raw")
[REQUEST] = decode("server", PRPC)
[OTHER_REQUEST] = decode("server", OTHER)


class Counted(ToyEngine):
    """Reads `toy:5;hello`: a message is `Dropped(its body)`, and other protocols may follow."""

    def receive(self, data: bytes) -> None:
        self.data += data
        while probe_counted(self.data[:PROBE_BYTES_MAX]) is Probe.YES:
            head, _, rest = self.data[4:].partition(b";")
            if len(rest) < int(head):
                return
            self.events.append(Dropped(rest[: int(head)].decode()))
            self.data = rest[int(head) :]
            if self.events[-1] == Dropped("die"):
                self.events.append(Broken(ProtocolError("died")))
                return
        self.events.append(Switch(self.data))
        self.data = b""


class Lines(ToyEngine):
    """Reads lines for ever: each is `Dropped(its text)`."""

    def receive(self, data: bytes) -> None:
        *lines, self.data = (self.data + data).split(b"\n")
        self.events += [Dropped(line.decode("latin-1")) for line in lines]


def probe_counted(head: bytes) -> Probe:
    """Decide only by the first semicolon."""
    if not head.startswith(b"toy:"):
        return Probe.NO
    number, colon, _ = head[4:].partition(b";")
    if colon:
        return Probe.YES if number.isdigit() else Probe.NO
    return Probe.MORE if number.isdigit() or not number else Probe.NO


def probe_lines(head: bytes) -> Probe:
    return Probe.YES if head.startswith(b"{") else Probe.NO


COUNTED = ProtocolAdapter("counted", False, probe_counted, Counted)
LINES = ProtocolAdapter("lines", True, probe_lines, Lines)


def switch() -> OfflineConnection:
    return connection_of(SMALL, LINES, COUNTED)


def toy(body: bytes) -> bytes:
    return b"toy:%d;%b" % (len(body), body)


def dropped(text: str) -> tuple[object, ...]:
    return ("Dropped", text)


def without_hints(events: list[tuple[object, ...]]) -> list[tuple[object, ...]]:
    """Cut off the advice about other protocols, in which a server and a client differ."""
    hint = r"not b'PRPC'.*|the client begins TLS.*"
    return [
        ("Broken", "no PRPC") if each[0] == "Broken" and re.search(hint, each[2]) else each
        for each in events
    ]


STREAMS = {
    "prpc alone": (PRPC + OTHER, [REQUEST, OTHER_REQUEST]),
    "alternating": (
        PRPC + toy(b"one") + toy(b"two") + OTHER + PRPC + toy(b"PRPC"),
        [REQUEST, dropped("one"), dropped("two"), OTHER_REQUEST, REQUEST, dropped("PRPC")],
    ),
    "alternating first": (toy(b"") + PRPC + toy(b"x"), [dropped(""), REQUEST, dropped("x")]),
    "sticky": (
        b'{"a":1}\nPRPC\ntoy:1;\n',
        [dropped('{"a":1}'), dropped("PRPC"), dropped("toy:1;")],
    ),
    "dropped frame, then a toy": (
        b"PRPC" + b"\0\0\0\x05" + b"\0\0\0\x09" + b"12345" + toy(b"x"),
        [dropped("meta of 9 bytes in a body of 5"), dropped("x")],
    ),
    "broken toy": (
        PRPC + toy(b"last") + toy(b"die") + PRPC,
        [REQUEST, dropped("last"), dropped("die"), ("Broken", "ProtocolError", "died")],
    ),
    "sticky too late": (
        PRPC + b'{"a":1}\n',
        [
            REQUEST,
            (
                "Broken",
                "ProtocolError",
                "message begins with b'{\"a\"', as none of PRPC, lines, counted does",
            ),
        ],
    ),
    "nobody's": (
        b"\xde\xad\xbe\xef" + PRPC,
        [
            (
                "Broken",
                "ProtocolError",
                r"message begins with b'\xde\xad\xbe\xef', as none of PRPC, lines, counted does",
            )
        ],
    ),
    "undecided, then nobody's": (
        PRPC + b"toy:12x;",
        [
            REQUEST,
            (
                "Broken",
                "ProtocolError",
                "message begins with b'toy:', as none of PRPC, lines, counted does",
            ),
        ],
    ),
}
EACH = pytest.mark.parametrize("name", STREAMS)


@EACH
def test_stream_in_one_piece(name: str) -> None:
    data, events = STREAMS[name]
    assert feed(switch(), [data]) == events


@EACH
def test_stream_byte_by_byte(name: str) -> None:
    data, events = STREAMS[name]
    assert feed(switch(), [bytes((each,)) for each in data]) == events


@EACH
def test_stream_split_at_every_byte(name: str) -> None:
    data, events = STREAMS[name]
    for at in range(len(data) + 1):
        assert feed(switch(), [data[:at], b"", data[at:], b""]) == events, at


@pytest.mark.slow
@settings(max_examples=200)
@given(
    st.lists(st.sampled_from([PRPC, OTHER, toy(b"x"), toy(b"die"), b"{\n", b"toy:", b"PR"])), CUTS
)
def test_any_cut_of_any_protocols_gives_the_same_events(pieces: list[bytes], at: list[int]) -> None:
    data = b"".join(pieces)
    assert feed(switch(), cut(data, at)) == feed(switch(), [data])


@pytest.mark.slow
@settings(max_examples=200)
@given(
    st.lists(st.sampled_from([PRPC, OTHER, frame(b"\xff"), b"junk", b"P"]) | st.binary(max_size=9)),
    CUTS,
)
def test_without_adapters_it_is_the_plain_decoder(pieces: list[bytes], at: list[int]) -> None:
    chunks = cut(b"".join(pieces), at)
    alone, plain = connection_of(SMALL), PrpcDecoder("server", SMALL)
    for chunk in chunks:
        assert without_hints(feed(alone, [chunk])) == without_hints(feed(plain, [chunk]))
        assert (alone.partial, alone.buffered_bytes) == (
            plain.mid_message and not alone.ended,
            plain.buffered_bytes,
        )


@pytest.mark.parametrize(
    ("data", "buffered_bytes"),
    [
        (b"", 0),
        (b"PR", 2),
        (b"to", 2),
        (b"toy:", 4),
        (b"toy:3;ab", 8),
        (b"{half", 5),
        (b"{whole\n", 0),
        (PRPC, 0),
        (PRPC[:-1], len(PRPC) - 1),
        (PRPC + b"to", 2),
        (PRPC + b"toy:", 4),
        (PRPC + b"toy:3;ab", 8),
        (toy(b"x") + PRPC[:5], 5),
        (toy(b"die") + PRPC, 0),
    ],
)
def test_half_messages_of_every_protocol_are_counted(data: bytes, buffered_bytes: int) -> None:
    decoder = switch()
    decoder.receive_data(data)
    assert decoder.buffered_bytes == buffered_bytes
    assert decoder.partial == (buffered_bytes > 0)
