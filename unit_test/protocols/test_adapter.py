"""Several protocols on one port: each message is read by its own."""

import pytest
from fuzz.offline import OfflineConnection
from hypothesis import given, settings
from hypothesis import strategies as st

from libevrpc.errors import ProtocolError
from libevrpc.protocols.detection import PROBE_BYTES_MAX, Probe, ProtocolAdapter
from libevrpc.protocols.events import Broken, Dropped, MessageLimits, Switch
from unit_test.protocols.prpc.prpc_frames import (
    CUTS,
    SMALL,
    call,
    cut,
    decode,
    feed,
    field,
    frame,
    plain,
)
from unit_test.support.contexts import ToyEngine, connection_of

PRPC = frame(call() + field(4, 7), b"body")
[REQUEST] = decode("server", PRPC)


class LineReader(ToyEngine):
    """Reads lines; each becomes an event. `!` breaks it."""

    def __init__(self, name: str, sticky: bool) -> None:
        super().__init__()
        self.name, self.sticky = name, sticky

    def receive(self, data: bytes) -> None:
        data, self.data = self.data + data, b""
        while True:
            line, end, data = data.partition(b"\n")
            if b"!" in line:
                self.events.append(Broken(ProtocolError(f"{self.name} broke")))
                return
            if not end:
                self.data = line
                return
            self.events.append(Dropped(f"{self.name}:{line.decode('latin-1')}"))
            if not self.sticky:
                self.events.append(Switch(data))
                return


def protocol(name: str, start: bytes, *, sticky: bool = False) -> ProtocolAdapter:
    def probe(head: bytes) -> Probe:
        if head.startswith(start):
            return Probe.YES
        return Probe.MORE if start.startswith(head) else Probe.NO

    return ProtocolAdapter(name, sticky, probe, lambda: LineReader(name, sticky))


ADAPTERS = (
    protocol("line", b"LINE"),
    protocol("long", b"LONGER:"),
    protocol("keep", b"KEEP:", sticky=True),
)


def switch() -> OfflineConnection:
    return connection_of(SMALL, *ADAPTERS)


def line(text: str) -> tuple[object, ...]:
    return plain(Dropped(text))


def test_protocols_alternate_at_message_boundaries() -> None:
    data = b"LINE1\n" + PRPC + PRPC + b"LONGER:2\n" + b"LINE3\n" + PRPC
    wanted = [line("line:LINE1"), REQUEST, REQUEST, line("long:LONGER:2"), line("line:LINE3")]
    assert feed(switch(), [data]) == [*wanted, REQUEST]
    assert feed(switch(), [bytes((each,)) for each in data]) == [*wanted, REQUEST]


DROPPED = b"PRPC" + b"\0\0\0\x05" + b"\0\0\0\x09" + b"12345"
WHOLE = [PRPC, DROPPED, b"LINE1\n", b"LONGER:2\n", b"KEEP:3\n", b"LINE!\n"]
MESSAGES = st.sampled_from([*WHOLE, b"LO", b"PRPC", b"LINE", b"what", b"\n"])


@pytest.mark.slow
@settings(max_examples=400)
@given(st.lists(MESSAGES, max_size=7).map(b"".join), CUTS)
def test_any_cut_gives_the_same_events(data: bytes, at: list[int]) -> None:
    decoder = switch()
    received_bytes = 0
    events = []
    for chunk in cut(data, at):
        received_bytes += len(chunk)
        events += feed(decoder, [chunk])
        assert decoder.buffered_bytes <= received_bytes
        if decoder.buffered_bytes:
            assert decoder.partial
    assert events == feed(switch(), [data])


@pytest.mark.slow
@settings(max_examples=200)
@given(st.binary(max_size=200), CUTS)
def test_without_adapters_it_is_the_prpc_decoder(data: bytes, at: list[int]) -> None:
    received = feed(connection_of(SMALL), cut(PRPC + data, at))
    wanted = decode("server", PRPC + data)
    assert [event[:2] for event in received] == [event[:2] for event in wanted]


def test_many_messages_in_one_piece_do_not_nest() -> None:
    count = 3000
    events = switch().receive_data((b"LINE1\n" + PRPC) * count)
    assert len(events) == 2 * count


def test_a_sticky_protocol_keeps_its_connection() -> None:
    decoder = switch()
    assert feed(decoder, [b"KE", b"EP:1\n", b"PRPC\0"]) == [line("keep:KEEP:1")]
    assert decoder.partial
    assert decoder.buffered_bytes == 5
    assert feed(decoder, [b"\nLINE"]) == [line("keep:PRPC\0")]


def test_a_sticky_protocol_is_not_partial_between_messages() -> None:
    decoder = switch()
    feed(decoder, [b"KEEP:1\n"])
    assert not decoder.partial


@pytest.mark.parametrize("first", [PRPC, b"LINE1\n"])
def test_a_sticky_protocol_cannot_begin_later(first: bytes) -> None:
    events = feed(switch(), [first, b"KEEP:1\n"])
    assert events[-1][0] == "Broken"


def test_an_unknown_message_ends_the_stream_with_an_error() -> None:
    decoder = switch()
    [event] = feed(decoder, [b"what is this"])
    text = "message begins with b'what', as none of PRPC, line, long, keep does"
    assert event == ("Broken", "ProtocolError", text)
    assert feed(decoder, [PRPC]) == []
    [event] = feed(switch(), [b"POST /echo"])
    assert event[2].endswith("keep does; HTTP needs http in the setting wires")
    assert "begins TLS" in feed(switch(), [b"\x16\x03\x01\x02"])[0][2]
    [event] = feed(connection_of(SMALL), [b"what is this"])
    assert event[2] == "message begins with b'what', not b'PRPC'"
    assert "grpc in the setting wires" in feed(switch(), [b"PRI * HTTP/2.0"])[0][2]


def test_undecided_bytes_are_kept_up_to_a_limit() -> None:
    slow = ProtocolAdapter(
        "slow", False, lambda head: Probe.MORE, lambda: LineReader("slow", False)
    )
    decoder = connection_of(SMALL, slow)
    assert feed(decoder, [b"x" * (PROBE_BYTES_MAX - 1)]) == []
    assert decoder.buffered_bytes == PROBE_BYTES_MAX - 1
    assert decoder.partial
    assert feed(decoder, [b"x"])[0][0] == "Broken"


def test_a_later_yes_beats_an_earlier_more() -> None:
    slow = ProtocolAdapter(
        "slow", False, lambda head: Probe.MORE, lambda: LineReader("slow", False)
    )
    assert feed(connection_of(SMALL, slow, *ADAPTERS), [b"LINE1\n"]) == [line("line:LINE1")]


def test_an_error_of_a_reader_ends_the_stream() -> None:
    decoder = switch()
    events = feed(decoder, [b"LINE1\nLINE", b"2!\n", PRPC])
    assert events == [line("line:LINE1"), ("Broken", "ProtocolError", "line broke")]


def test_a_reader_is_opened_once_per_connection() -> None:
    made: list[LineReader] = []

    def opened() -> LineReader:
        made.append(LineReader("line", False))
        return made[-1]

    counted = ProtocolAdapter("line", False, ADAPTERS[0].probe, opened)
    decoder = connection_of(MessageLimits(), counted)
    feed(decoder, [b"LINE1\n", PRPC, b"LINE2\n"])
    assert len(made) == 1
    assert not decoder.partial
