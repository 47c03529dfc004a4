"""Protocols that answer in order: what follows a request waits for its answer."""

from dataclasses import replace
from typing import Any

import pytest
from fuzz.offline import OfflineConnection

from libevrpc.errors import ProtocolError
from libevrpc.protocols.events import Broken, Event, Head, Later, Request, Switch
from unit_test.protocols.prpc.prpc_frames import SMALL, call, feed, field, frame
from unit_test.protocols.test_adapter import ADAPTERS, line, protocol
from unit_test.support.contexts import ToyEngine, connection_of

PRPC = frame(call() + field(4, 7), b"body")


class Turns(ToyEngine):
    """Requests are `ASKx`; `ASK!` breaks the stream. What else follows is another protocol's."""

    owed = False

    @property
    def partial(self) -> bool:
        return bool(self.data) and not self.owed

    @property
    def held_bytes(self) -> int:
        return len(self.data) if self.owed else 0

    def receive(self, data: bytes) -> None:
        self.data += data
        if not self.owed:
            self.read_next()

    def respond(self, request, outcome) -> None:
        self.events.append(Later(0.0, self.read_next))

    def read_next(self) -> None:
        self.owed = False
        if not self.data.startswith(b"ASK"):
            self.events.append(Switch(self.data))
            self.data = b""
        elif self.data.startswith(b"ASK!"):
            self.events.append(Broken(ProtocolError("asked to")))
        elif len(self.data) >= 4:
            self.events.append(Request(self, Head("Turns", self.data[3:4].decode())))
            self.owed, self.data = True, self.data[4:]


TURNS = replace(protocol("turns", b"ASK"), open=Turns)


def switch() -> OfflineConnection:
    return connection_of(SMALL, *ADAPTERS, TURNS)


def answered(connection: OfflineConnection) -> list[Event]:
    return connection.respond(Request(connection.engine, Head("Turns", "")), b"")


def asked(events: list[Event]) -> list[str]:
    return [each.method if isinstance(each, Request) else type(each).__name__ for each in events]


def test_requests_are_returned_one_by_one_and_then_other_protocols_follow() -> None:
    decoder = switch()
    assert asked(decoder.receive_data(b"ASKaASKb" + PRPC + b"LINE1\nASKc")) == ["a"]
    assert not decoder.partial
    assert decoder.held_bytes == 4 + len(PRPC) + 6 + 4
    assert decoder.buffered_bytes == decoder.held_bytes
    assert asked(answered(decoder)) == ["b"]
    events = answered(decoder)
    assert asked(events) == ["C", "Dropped", "c"]
    assert answered(decoder) == []
    assert decoder.held_bytes == 0
    assert feed(decoder, [b"LINE2\n"]) == [line("line:LINE2")]


def test_half_a_request_is_partial() -> None:
    decoder = switch()
    assert asked(decoder.receive_data(b"ASKaASK")) == ["a"]
    assert not decoder.partial
    assert answered(decoder) == []
    assert decoder.partial
    assert asked(decoder.receive_data(b"b")) == ["b"]


@pytest.mark.parametrize("random_bytes", [b"ASK!", b"what is this"])
def test_held_back_bytes_may_break_the_stream(random_bytes: bytes) -> None:
    decoder = switch()
    assert asked(decoder.receive_data(b"ASKa" + random_bytes + b"LINE1\n")) == ["a"]
    assert asked(answered(decoder)) == ["Broken"]
    assert decoder.receive_data(b"LINE1\n") == []


class Entry:
    """A method whose bodies are numbers."""

    service, method = "Turns", "a"

    @staticmethod
    def decode(payload: bytes, content_type: int) -> Any:
        return int(payload) + content_type

    @staticmethod
    def encode(result: Any, content_type: int) -> bytes:
        return str(result + content_type).encode()


def test_bodies_have_a_content_type() -> None:
    engine = Turns()
    request = Request(engine, Head("Turns", "a", content_type=1), payload=b"41")
    assert engine.decode(Entry(), request) == 42
    assert engine.encode(Entry(), request, 41, None) == b"42"


@pytest.mark.parametrize("first", [PRPC, b"LINE1\n", b"ASKa"])
def test_the_first_message_decides_whether_an_end_may_be_an_answer(first: bytes) -> None:
    decoder = connection_of(SMALL, *ADAPTERS, replace(TURNS, resets=True))
    assert decoder.engines.end_may_be_answer
    assert decoder.receive_data(first[:2]) == []
    assert decoder.engines.end_may_be_answer
    assert decoder.resets is None
    decoder.receive_data(first[2:] + PRPC)
    assert decoder.resets is (first == b"ASKa")
    assert not decoder.engines.end_may_be_answer
    other = switch()
    assert not other.engines.end_may_be_answer
    other.receive_data(first)
    assert other.resets is None
