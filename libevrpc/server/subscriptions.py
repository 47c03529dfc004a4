"""`SubscriptionServer`: the port of a center that pushes to gRPC's own clients. Not public."""

from __future__ import annotations

import ssl
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import Any, cast

from libevrpc.config.settings import tls_mode
from libevrpc.errors import RpcError
from libevrpc.net.tls import ServerTls
from libevrpc.protocols.detection import AdapterContext, NotAcceptingError, ProtocolAdapter
from libevrpc.protocols.engine import ServerEngine
from libevrpc.server.calls.call import call_of
from libevrpc.server.calls.controller import ServerController
from libevrpc.server.calls.methods import MethodEntry
from libevrpc.server.calls.table import CallTable
from libevrpc.server.server import RpcServer
from libevrpc.server.session import Session


class Subscriber:
    """One call with a stream of encoded messages in each direction.

    Attributes:
        requests: for its handler.
        transport: of its connection.
    """

    __slots__ = ("_stream", "requests", "transport")

    def __init__(self, requests: AsyncIterator[bytes], controller: ServerController) -> None:
        call = call_of(controller)
        assert call.stream is not None
        self._stream, self.requests = call.stream, requests
        self.transport = cast(Session, cast(CallTable, call.owner).owner).transport

    def offer(self, response: bytes) -> bool:
        """Send a response; return False if there is no room for it, or the call has ended."""
        try:
            self._stream.send(response, timeout_s=0.0)
        except (TimeoutError, RpcError):
            return False
        return True

    def disconnect(self, reason: str) -> None:
        """Close the connection: after the end of only its call, the caller would stay here."""
        self.transport.close(reason)


@contextmanager
def corked(subscribers: Iterable[Subscriber]) -> Iterator[None]:
    """Hold back what is offered to these subscribers, and send it at the end.

    Python code between two system calls finds the processor's caches cold, and takes twice as long.
    """
    transports = [each.transport for each in subscribers]
    for transport in transports:
        transport.cork()
    try:
        yield
    finally:
        for transport in transports:
            transport.uncork()


class SubscriptionServer(RpcServer):
    """An `RpcServer` with gRPC, and one method for which a client certificate replaces a token.

    Args:
        method: full name of the service, and name of the method.
        handler: serves one call.
        accepts: while it returns False, new connections of HTTP/2 are closed before the server's
            SETTINGS frame. Only then does a gRPC client try its next address (grpc/grpc,
            "connectivity-semantics-and-api"). Thread-safe.
        arguments: of `RpcServer`. `inflated_bytes_max` also limits requests without compression.
    """

    def __init__(
        self,
        method: tuple[str, str],
        handler: Callable[[Subscriber], Awaitable[None]],
        accepts: Callable[[], bool],
        **arguments: Any,
    ) -> None:
        arguments["wires"] = ("grpc", *arguments["wires"])
        super().__init__(**arguments)
        self._adapters = tuple(
            _gated(each, accepts) if each.name == "grpc" else each for each in self._adapters
        )
        entry = MethodEntry(
            *method,
            lambda requests, controller: handler(Subscriber(requests, controller)),
            takes_controller=True,
            inline=False,
            decode=lambda data, _: data,
            encode=lambda data, _: data,
            is_async=True,
            streams=(True, True),
        )
        entry.admits_certificates = True
        self._add(entry.service, None, [entry])

    @contextmanager
    def loops_paused(self, at_most_s: float) -> Iterator[None]:
        """Keep the loops from reading while another thread sends to many subscribers.

        Each send releases the GIL. The loops would take it for the answers of the first
        subscribers, and the last ones would get their response twice as late.
        """
        resumed = threading.Event()
        for thread in self._threads.pool:
            thread.loop.post(partial(resumed.wait, at_most_s))
        try:
            yield
        finally:
            resumed.set()

    def _adapter_context(self) -> AdapterContext:
        limit = self.settings.inflated_bytes_max
        return replace(super()._adapter_context(), grpc_request_bytes_max=limit)

    def _open_tls(self, context: ssl.SSLContext | None) -> ServerTls | None:
        """Prefer HTTP/1.1, so that browsers and probes get their pages while HTTP/2 is refused."""
        if tls_mode(self.settings) == "off":
            return None
        return ServerTls(self.settings, context, alpn=("http/1.1", "h2", "baidu_std"))


def _gated(adapter: ProtocolAdapter, accepts: Callable[[], bool]) -> ProtocolAdapter:
    def open_engine() -> ServerEngine:
        if not accepts():
            raise NotAcceptingError("HTTP/2 is refused at present")
        return adapter.open()

    return replace(adapter, open=open_engine)
