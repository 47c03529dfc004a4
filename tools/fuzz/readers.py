"""Run the decoders and encoders of a server's protocols without sockets."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

from libevrpc import RpcError, RpcServer
from libevrpc.errors import Errno
from libevrpc.protocols.adapter import (
    AdapterRequest,
    EndByReset,
    EndPlainly,
    MissingMethod,
    Out,
    PauseReading,
    ProtocolAdapter,
    ProtocolSwitch,
    SendNow,
)
from libevrpc.protocols.adapter_context import AdapterContext
from libevrpc.protocols.events import (
    BadRequest,
    Broken,
    Dropped,
    MessageLimits,
    Multiplexed,
    Request,
    StreamFrame,
)
from libevrpc.protocols.http.pages import Pages
from libevrpc.server.adapters import ADAPTERS, AdapterEntry, open_adapters
from libevrpc.server.calls.methods import Handling, MethodEntry

__all__ = ["Readers"]

LIMITS = MessageLimits(1 << 20, 64 * 1024, 1 << 20)
_HARMLESS = (
    Request,
    BadRequest,
    Dropped,
    PauseReading,
    EndByReset,
    EndPlainly,
    StreamFrame,
    Multiplexed,
)
SLACK_BYTES = 4096
"""What a decoder may count beyond what it was given: copies of a name, a length."""


class Readers:
    """Feeds streams to fresh decoders of a server's protocols, and answers what comes out of them.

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
            raise ImportError  # so the server leaves this protocol out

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
        decoder = ProtocolSwitch(LIMITS, self.adapters)
        given = requests = 0
        for piece in pieces:
            if not piece:
                continue
            given += len(piece)
            waiting = decoder.receive_data(piece)
            while waiting:
                event = waiting.pop(0)
                if isinstance(event, Broken):
                    return requests
                if isinstance(event, AdapterRequest):
                    requests += 1
                    if not self._answer(event):
                        return requests
                    waiting += decoder.answered()
                elif isinstance(event, SendNow):
                    if event.close:
                        return requests
                else:
                    assert isinstance(event, _HARMLESS), event
                    requests += isinstance(event, Request)
            assert decoder.buffered_bytes <= given + SLACK_BYTES, decoder.buffered_bytes
        return requests

    def _answer(self, request: AdapterRequest) -> bool:
        """Answer as a server would; False: the connection ends with it."""
        writer = request.writer
        encoded: Any
        try:
            entry = self._find_method(request.service, request.method)
            if isinstance(entry, MissingMethod):
                raise RpcError.from_errno(entry.errno, entry.text)
            assert isinstance(entry, MethodEntry)
            if entry.internal:  # a session refuses it, as here: it is for PRPC alone
                raise RpcError.from_errno(Errno.NO_SERVICE, entry.service)
            arguments = writer.decode(entry, request)
            encoded = writer.encode(entry, request, self._called(entry, arguments), None)
        except RpcError as exc:
            encoded = exc
        if isinstance(encoded, RpcError):
            out = writer.error(request, encoded)
        else:
            out = writer.reply(request, encoded)
        assert isinstance(out, Out), out
        return not (out.close or out.reset)

    def _called(self, entry: MethodEntry, arguments: Any) -> Any:
        try:
            if entry.handling is Handling.REQUEST:
                return entry.handler(arguments)
            return entry.handler(arguments, None)
        except (TypeError, ValueError, OverflowError, RecursionError) as exc:  # the handler's own
            raise RpcError.from_errno(2001, str(exc)) from exc
