"""Two small protocols for tests: requests are lines, `CALL` one at a time, `MANY` all at once.

A line is `CALL SERVICE.METHOD KEY=VALUE... : JSON`, keys `ms`, `token`, `close`, `field`. Answers
are `OK JSON` and `ERR NUMBER TEXT`. `CALL SAY text` is answered by the engine itself, `CALL BYE`
too, with an end; `CALL BREAK` breaks the stream.
"""

from typing import Any, ClassVar

import pytest

from libevrpc.errors import ProtocolError, RpcError
from libevrpc.protocols.detection import AdapterContext, Probe, ProtocolAdapter
from libevrpc.protocols.engine import Features
from libevrpc.protocols.events import Broken, Close, Handshake, Head, Later, Request, Switch
from libevrpc.server.connection import adapters
from unit_test.support.contexts import ToyEngine


class ManyEngine(ToyEngine):
    """Reads on while calls run."""

    features = Features(metadata=True)
    ended = False

    def receive(self, data: bytes) -> None:
        *lines, self.data = (self.data + data).split(b"\n")
        for line in lines:
            self.read(line)

    def read(self, line: bytes) -> bool:
        """Take a line; return True if it is a request."""
        head, _, payload = line.partition(b" : ")
        _, name, *words = head.decode().split(" ")
        if name == "SAY":
            self.output.append(f"SAID {' '.join(words)}\n".encode())
            self.events.append(Handshake())
        elif name == "BYE":
            self.output.append(b"BYE\n")
            self.end(Close())
        elif name == "BREAK":
            self.end(Broken(ProtocolError("line broke")))
        else:
            service, _, method = name.rpartition(".")
            given: dict[str, Any] = dict(word.split("=") for word in words)
            fields = {given["field"]: "1"} if "field" in given else None
            timeout_ms = int(given.get("ms", 0))
            request = Request(self, Head(service, method, 1), 0, timeout_ms, payload, fields)
            request.token, request.state = given.get("token", "").encode() or None, given
            self.events.append(request)
            return True
        return False

    def end(self, event: Close | Broken) -> None:
        self.ended = True
        self.events.append(event)

    def respond(self, request: Request, outcome: bytes | RpcError) -> None:
        if isinstance(outcome, RpcError):
            self.output.append(f"ERR {outcome.errno} {outcome.text}\n".encode())
        elif b"unwritable" in outcome:
            raise ValueError("as asked")
        else:
            self.output.append(b"OK " + outcome + b"\n")
        if "close" in request.state:
            self.end(Close())


class CallEngine(ManyEngine):
    """Gives one request at a time.

    Attributes:
        peaks: the most bytes that each engine has held back.
    """

    features = Features(metadata=True, ordered=True)
    peaks: ClassVar[list[int]] = []

    def __init__(self) -> None:
        super().__init__()
        self._owed = False
        self._number = len(self.peaks)
        self.peaks.append(0)

    @property
    def partial(self) -> bool:
        return bool(self.data) and not self._owed

    @property
    def held_bytes(self) -> int:
        return len(self.data) if self._owed and not self.ended else 0

    def receive(self, data: bytes) -> None:
        self.data += b"" if self.ended else data
        self.peaks[self._number] = max(self.peaks[self._number], self.held_bytes)
        while not (self._owed or self.ended):
            if not self.data.startswith(b"CALL"):
                self._switch()
                break
            if b"\n" not in self.data:
                break
            line, _, self.data = self.data.partition(b"\n")
            self._owed = self.read(line)

    def respond(self, request: Request, outcome: bytes | RpcError) -> None:
        super().respond(request, outcome)
        if not self.ended:
            self.events.append(Later(0.0, self._switch))

    def _switch(self) -> None:
        self.events.append(Switch(self.data))
        self._owed, self.data = False, b""


def _wire(name: str, sticky: bool, engine: type[ManyEngine]) -> ProtocolAdapter:
    def probe(head: bytes) -> Probe:
        return Probe.YES if head.startswith(name.encode()) else Probe.NO

    return ProtocolAdapter(name, sticky, probe, engine)


@pytest.fixture
def lines(monkeypatch: pytest.MonkeyPatch) -> list[AdapterContext]:
    """Add the two protocols to all servers; returns the context that each server gives them."""
    contexts: list[AdapterContext] = []

    def calls(context: AdapterContext) -> ProtocolAdapter:
        contexts.append(context)
        return _wire("CALL", False, CallEngine)

    CallEngine.peaks.clear()
    monkeypatch.setitem(adapters.ADAPTERS, "CALL", adapters.AdapterEntry(calls))
    many = adapters.AdapterEntry(lambda _: _wire("MANY", True, ManyEngine))
    monkeypatch.setitem(adapters.ADAPTERS, "MANY", many)
    return contexts
