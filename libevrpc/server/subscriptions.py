"""`SubscriptionServer`: the port of a center that pushes to gRPC's own clients. Not public."""

import ssl
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import Any

from libevrpc.config.server_settings import ServerSettings
from libevrpc.errors import RpcError
from libevrpc.net.tls import ServerTls
from libevrpc.protocols.detection import AdapterContext, NotAcceptingError, ProtocolAdapter
from libevrpc.protocols.engine import ServerEngine
from libevrpc.protocols.events import BOTH_STREAMS
from libevrpc.server.calls.call import ServerCall, call_of
from libevrpc.server.calls.controller import ServerController
from libevrpc.server.connection.adapters import open_adapters
from libevrpc.server.connection.session import Session
from libevrpc.server.parts import PartFactories
from libevrpc.server.server import RpcServer, parts_of
from libevrpc.server.services.methods import MethodEntry

CONNECTION_AGE_S = 1800.0
"""A subscriber's connection gets a GOAWAY this long after its first call. The next call needs a new
connection, for which the client's certificate is checked again."""
GOAWAY_GRACE_S = 120.0
"""Time for the server to send that GOAWAY, and for calls that were on their way."""


class Subscriber:
    """One call with a stream of encoded messages in each direction.

    Attributes:
        is_overdue: its connection should have been replaced before this call.
        requests: for its handler.
        transport: of its connection.
    """

    __slots__ = ("_session", "_stream", "is_overdue", "requests", "transport")

    def __init__(self, requests: AsyncIterator[bytes], call: ServerCall, session: Session) -> None:
        assert call.stream is not None
        self._session = session
        self._stream = call.stream
        self.requests = requests
        self.transport = session.transport
        replaced_at_s = session.timers.limit_age(call.arrived_s + CONNECTION_AGE_S)
        self.is_overdue = call.arrived_s > replaced_at_s + GOAWAY_GRACE_S

    @property
    def unsent_bytes(self) -> int:
        """What its connection holds for the peer to take, of any call, also of an ended one."""
        return 0 if self.transport.closed else self._session.unsent_bytes

    def send(self, response: bytes) -> None:
        """Send a response, unless the call has ended. It never waits: see `unsent_bytes`."""
        try:  # noqa: SIM105 - `suppress` would cost three calls for each of thousands
            self._stream._push_(response)
        except RpcError:
            pass

    def disconnect(self, reason: str) -> None:
        """Close the connection: after the end of only its call, the caller would stay here."""
        self.transport.close(reason)


@contextmanager
def corked(subscribers: Iterable[Subscriber]) -> Iterator[None]:
    """Hold back what is sent to these subscribers, and send it at the end.

    That saves a tenth of the time: code between two system calls finds the processor's caches cold.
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
            SETTINGS frame. A gRPC client that has got that frame counts the connection as ready,
            and does not try its next address. Thread-safe.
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
        self._handler = handler
        self._accepts = accepts
        super().__init__(**arguments)
        entry = MethodEntry(
            *method,
            self._serve_subscriber,
            takes_controller=True,
            inline=False,
            decode=lambda data, _: data,
            encode=lambda data, _: data,
            is_async=True,
            streams=BOTH_STREAMS,
        )
        entry.admits_certificates = True
        parts_of(self).services.add(entry.service, None, [entry])

    async def _serve_subscriber(
        self, requests: AsyncIterator[bytes], controller: ServerController
    ) -> None:
        call = call_of(controller)
        session = parts_of(self).threads.session_of(call)
        if session is not None:  # Otherwise the connection has ended, and the call with it.
            await self._handler(Subscriber(requests, call, session))

    @contextmanager
    def loops_paused(self, at_most_s: float) -> Iterator[None]:
        """Keep the loops from reading while another thread sends to many subscribers.

        Each send releases the GIL. The loops would take it for the answers of the first
        subscribers, and the last ones would get their response twice as late.
        """
        resumed = threading.Event()
        for thread in parts_of(self).threads.pool:
            thread.loop.post(partial(resumed.wait, at_most_s))
        try:
            yield
        finally:
            resumed.set()

    def _part_factories_(self) -> PartFactories:
        """Supply a gRPC adapter that can refuse connections, and the TLS that goes with it."""
        return PartFactories(tls=_make_tls, adapters=self._make_adapters)

    def _make_adapters(
        self, wires: Iterable[str], context: AdapterContext
    ) -> list[ProtocolAdapter]:
        context = replace(context, grpc_request_bytes_max=self.settings.inflated_bytes_max)
        adapters = open_adapters(wires, context)
        return [_gated(each, self._accepts) if each.name == "grpc" else each for each in adapters]


def _make_tls(settings: ServerSettings, context: ssl.SSLContext | None) -> ServerTls:
    """Prefer HTTP/1.1, so that browsers and probes get their pages while HTTP/2 is refused."""
    return ServerTls(settings, context, alpn=("http/1.1", "h2", "baidu_std"))


def _gated(adapter: ProtocolAdapter, accepts: Callable[[], bool]) -> ProtocolAdapter:
    def open_engine() -> ServerEngine:
        if not accepts():
            raise NotAcceptingError("HTTP/2 is refused at present")
        return adapter.open()

    return replace(adapter, open=open_engine)
