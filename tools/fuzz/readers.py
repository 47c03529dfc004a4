"""Run the engines of a server's protocols without sockets."""

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

from fuzz.offline import OfflineConnection
from libevrpc import RpcError, RpcServer
from libevrpc.errors import Errno
from libevrpc.protocols.detection import AdapterContext, ProtocolAdapter
from libevrpc.protocols.engine import MissingMethod, Outcome, ServerEngine
from libevrpc.protocols.events import Event, Later, MessageLimits, PageRequest, Rejected, Request
from libevrpc.protocols.http.messages import HttpReply
from libevrpc.protocols.http.pages import Pages
from libevrpc.server.connection.adapters import ADAPTERS, AdapterEntry, open_adapters
from libevrpc.server.services.methods import MethodEntry

__all__ = ["LIMITS", "Readers"]

LIMITS = MessageLimits(1 << 20, 64 * 1024, 1 << 20)
SLACK_BYTES = 4096
"""What an engine may count beyond what it was given: copies of a name, a length."""


class Readers:
    """Feeds streams to fresh engines of a server's protocols, and answers what comes out of them.

    Args:
        server_of: makes the server with these settings and all its services.
        names: of the protocols.
    """

    def __init__(
        self, server_of: Callable[[dict[str, Any]], RpcServer], names: Sequence[str]
    ) -> None:
        found: list[AdapterContext] = []

        def keep_context(context: AdapterContext) -> ProtocolAdapter:
            found.append(context)
            return ADAPTERS["mprpc"].make(context)  # any will do, since this server never starts

        ADAPTERS["fuzz"] = AdapterEntry(keep_context)
        try:
            server_of({"wires": ("all",), "body_bytes_max": LIMITS.body_bytes_max})
        finally:
            del ADAPTERS["fuzz"]
        self._find_method = found[0].find_method
        self.adapters = open_adapters(names, replace(found[0], pages=Pages()))

    def run(self, pieces: Sequence[bytes]) -> int:
        """Read one connection's bytes; returns how many requests it made.

        Raises:
            AssertionError: something came out that must not.
        """
        connection = OfflineConnection(self.adapters)
        given = requests = 0
        steps: list[Callable[[], object]] = []
        for piece in pieces:
            given += len(piece)
            found = deque(connection.receive_data(piece))
            due, steps = steps, []  # a delayed step runs after the next piece
            for step in due:
                found += connection.act(connection.engine, step) if connection.engine else []
            while found:
                event = found.popleft()
                assert isinstance(event, Event | bytes), event
                assert event != b""
                requests += isinstance(event, Request)
                steps += [event.step] if isinstance(event, Later) else []
                found += self._answer(connection, event)
            kept_bytes = connection.held_bytes + connection.buffered_bytes
            assert kept_bytes <= given + SLACK_BYTES, kept_bytes
        return requests

    def _answer(self, connection: OfflineConnection, event: Event | bytes) -> list[Event | bytes]:
        """Answer an event as a server would."""
        match event:
            case Request():
                return connection.respond(event, self._outcome(event.engine, event))
            case Rejected(request, error, answered=False):
                return connection.respond(request, error)
            case PageRequest(_, answer) if connection.engine:
                return connection.act(connection.engine, lambda: answer(HttpReply(200)))
        return []

    def _outcome(self, engine: ServerEngine, request: Request) -> Outcome:
        entry = self._find_method(request.service, request.method)
        if isinstance(entry, MissingMethod):
            return RpcError.from_errno(entry.errno, entry.text)
        assert isinstance(entry, MethodEntry)
        if entry.internal or any(entry.streams):  # their handlers need a session
            return RpcError.from_errno(Errno.NO_SERVICE, entry.service)
        try:
            result = self._called(entry, engine.decode(entry, request))
            return engine.encode(entry, request, result, None)
        except RpcError as exc:
            return exc

    def _called(self, entry: MethodEntry, arguments: Any) -> Any:
        try:
            return entry.handler(arguments, *[None] * entry.takes_controller)
        except (TypeError, ValueError, OverflowError, RecursionError) as exc:  # the handler's own
            raise RpcError.from_errno(2001, str(exc)) from exc
