"""`ProbePort`: answers the probes of a supervisor from before a server starts until it has stopped.

The server's own ports cannot do that. They stay closed until it can serve, because a refused
connection sends clients to other servers, and they may require a client certificate. Centers use
this class too.
"""

import logging
import socket
import weakref
from collections.abc import Callable, Sequence

from libevrpc.net.addresses import parse_endpoint
from libevrpc.net.eventloop import EventLoop
from libevrpc.net.listener import Listener, bind_endpoints, is_loopback
from libevrpc.net.transport import Transport
from libevrpc.protocols.http.http1 import HttpConnection
from libevrpc.protocols.http.messages import HttpFault, HttpHead, HttpLimits, HttpReply
from libevrpc.protocols.http.other_sites import foreign_site, host_of
from libevrpc.server.ports import bound_addresses, bound_host
from libevrpc.system import system

log = logging.getLogger(__name__)

_LIMITS = HttpLimits(head_bytes_max=8192, body_bytes_max=0)
_CONNECTIONS_MAX = 64
"""A further connection replaces the oldest one, so silent peers cannot keep a probe out."""
_CONNECTION_S = 5.0
_JOIN_S = 5.0

_open_ports: weakref.WeakSet[ProbePort] = weakref.WeakSet()


def _in_child() -> None:
    for port in list(_open_ports):
        port.abandon()


system.after_fork(_in_child)


class ProbePort:
    """Serves the pages under /health in plain HTTP, one request for each connection. Thread-safe.

    Args:
        address: the setting `probe_listen`.
        descriptors: its listening sockets, if an earlier program of this process has left them.

    Attributes:
        descriptors: those of its listening sockets.
        why_not_ready: returns why the readiness probe fails, or an empty text. It must be quick.
        why_not_live: the same for the liveness probe.

    Raises:
        ConfigError: the address cannot be listened on.
    """

    def __init__(self, address: str, descriptors: Sequence[int] = ()) -> None:
        self.address = address
        self.why_not_ready: Callable[[], str] = lambda: "starting"
        self.why_not_live: Callable[[], str] = str
        self.transports: dict[Transport, None] = {}
        endpoint = parse_endpoint(address, listening=True)
        sockets = [(socket.socket(fileno=each), endpoint) for each in descriptors]
        for sock, _ in sockets:
            sock.setblocking(False)
            sock.set_inheritable(False)
        sockets = sockets or bind_endpoints([endpoint], lambda *_: None)
        self.descriptors = [sock.fileno() for sock, _ in sockets]
        self._is_local = all(is_loopback(bound_host(sock)) for sock, _ in sockets)
        self._loop = EventLoop("libevrpc-probes")
        self._listeners = [Listener(*each, self._loop, self._accept) for each in sockets]
        self._loop.start()
        for listener in self._listeners:
            self._loop.post(listener.start)
        _open_ports.add(self)
        log.info("answering probes on %s", " ".join(bound_addresses(sockets)))

    def close(self) -> None:
        """Stop answering. Repeatable."""

        def close_all() -> None:
            for listener in self._listeners:
                listener.close()
            for transport in list(self.transports):
                transport.close("the server has stopped")

        if self in _open_ports:
            _open_ports.discard(self)
            self._loop.post(close_all)
            self._loop.stop(_JOIN_S)

    def abandon(self) -> None:
        """Leave the port to the parent process. In a forked child."""
        _open_ports.discard(self)
        self._loop.abandon()
        for listener in self._listeners:
            listener.abandon()
        for transport in self.transports:
            transport.abandon()

    def reply_to(self, head: HttpHead) -> HttpReply:
        """Return the reply to a request."""
        if head.path not in ("/health", "/health/ready", "/health/live"):
            return HttpReply.text(404, "this port has only /health/live and /health/ready\n")
        if self._is_local and (site := foreign_site(head, [host_of(self.address)])):
            return HttpReply.text(403, f"a browser's request for {site}: open this as localhost\n")
        reason = self.why_not_live() if head.path == "/health/live" else self.why_not_ready()
        return HttpReply.text(503 if reason else 200, reason or "ok")

    def _accept(self, sock: socket.socket, peer: str) -> None:
        if len(self.transports) >= _CONNECTIONS_MAX:
            oldest = next(iter(self.transports))
            del self.transports[oldest]
            oldest.close("too many connections")
        bytes_max = _LIMITS.head_bytes_max
        transport = Transport(
            sock, self._loop, peer=peer, unsent_bytes_max=bytes_max, unsent_pause_bytes=bytes_max
        )
        self.transports[transport] = None
        transport.start(_Probe(self, transport))


class _Probe:
    """One connection; see `TransportOwner`."""

    def __init__(self, port: ProbePort, transport: Transport) -> None:
        self._port = port
        self._transport = transport
        self._parser = HttpConnection(_LIMITS)
        loop = transport.loop
        self._timer = loop.call_at(loop.now_s + _CONNECTION_S, self.on_eof)

    def on_bytes(self, data: bytes) -> None:
        parser = self._parser
        if parser.closing:
            return
        parser.receive(data)
        found = parser.next()
        if isinstance(found, HttpHead):
            self._answer(self._port.reply_to(found))
        elif isinstance(found, HttpFault):
            self._answer(HttpReply.text(found.status, f"{found.text}\n"))

    def _answer(self, reply: HttpReply) -> None:
        self._transport.send(self._parser.respond(reply, close=True))
        self._transport.finish("the probe is answered")

    def on_eof(self) -> None:
        self._transport.close("the probe is over")

    def on_shut(self, reason: str) -> None:
        self._port.transports.pop(self._transport, None)
        self._transport.loop.cancel(self._timer)
        self._transport.release()
