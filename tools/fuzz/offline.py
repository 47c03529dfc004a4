"""A server's connection without a socket, for the fuzzer and for tests of engines."""

from collections.abc import Callable, Sequence
from typing import Any

from libevrpc.errors import ProtocolError
from libevrpc.protocols.detection import ProtocolAdapter
from libevrpc.protocols.engine import Outcome, ServerEngine
from libevrpc.protocols.events import Broken, Close, Event, Later, Request, Switch
from libevrpc.server.connection.engines import Engines

__all__ = ["OfflineConnection"]


class OfflineConnection:
    """Passes bytes to a connection's engines, and follows their switches, as a `Session` does.

    Its methods return the other events, and between them the bytes that are sent.

    Attributes:
        ended: an event has ended the connection; further bytes are ignored.
        resets: whether its end would be a reset; None: that has not been chosen.
    """

    def __init__(self, adapters: Sequence[ProtocolAdapter]) -> None:
        stand_in: Any = self  # for the transport
        self.engines = Engines(adapters, stand_in, stand_in)
        self.ended = False
        self.resets: bool | None = None

    @property
    def engine(self) -> ServerEngine | None:
        """The engine that reads the next bytes, if that is known."""
        link = self.engines.current
        return None if link is None or self.ended else link.engine

    @property
    def partial(self) -> bool:
        """True in the middle of a message."""
        return self.engines.partial and not self.ended

    @property
    def buffered_bytes(self) -> int:
        """What has arrived of the incomplete message, as far as its engine reports that."""
        return self.engine.expected_bytes()[1] if self.engine else len(self.engines.undecided)

    @property
    def held_bytes(self) -> int:
        """What waits until the running call is answered."""
        return self.engine.held_bytes if self.engine else 0

    def reset_at_end(self) -> None:
        """See `Transport`."""
        self.resets = True

    def end_plainly(self) -> None:
        """See `Transport`."""
        self.resets = False

    def receive_data(self, data: bytes) -> list[Event | bytes]:
        """Take what has arrived."""
        return self._read([], data)

    def respond(self, request: Request, outcome: Outcome) -> list[Event | bytes]:
        """Answer a request."""
        engine = request.engine
        return self.act(engine.carrier or engine, lambda: engine.respond(request, outcome))

    def act(self, engine: ServerEngine, step: Callable[[], object]) -> list[Event | bytes]:
        """Run a step of an engine."""
        found: list[Event | bytes] = []
        step()
        return self._read(found, self._collect(engine, found))

    def _read(self, found: list[Event | bytes], data: bytes) -> list[Event | bytes]:
        while data and not self.ended:
            try:
                data = data if self.engine else self.engines.choose(data)
            except ProtocolError as exc:
                self.ended = True
                found.append(Broken(exc))
            if engine := self.engine:
                engine.receive(data)
                data = self._collect(engine, found)
        return found

    def _collect(self, engine: ServerEngine, found: list[Event | bytes]) -> bytes:
        """Add what a step has caused to `found`; return the bytes for the next engine."""
        rest = b""
        while frames := engine.data_to_send():
            found += map(bytes, frames)
        for event in engine.take_events():
            if self.ended:
                break
            if isinstance(event, Switch):
                self.engines.switch_to(event.engine)
                rest = event.rest
            elif isinstance(event, Later) and not event.delay_s:
                event.step()
                rest = self._collect(engine, found)
            else:
                self.ended = isinstance(event, Broken | Close)
                found.append(event)
        return rest
