"""`TlsCheck`: what a server with TLS does before the first message of a connection."""

from __future__ import annotations

from typing import TYPE_CHECKING

from libevrpc.protocols.prpc.server import connection_refusal
from libevrpc.server.session import Session

if TYPE_CHECKING:
    from libevrpc.net.tls import AcceptedSocket, ServerTls


class TlsCheck:
    """Owns a transport until its first message: refuses plaintext, or notes the certificate."""

    def __init__(self, tls: ServerTls, sock: AcceptedSocket, session: Session) -> None:
        self._tls, self._sock, self._session = tls, sock, session
        self._passed = False

    def on_bytes(self, data: bytes) -> None:
        """See `TransportOwner`."""
        if self._sock.plaintext and self._tls.required:
            self._refuse(data)
            return
        if not self._passed:
            self._passed, self._session.calls.credentials.names = True, self._sock.peer_names()
            self._session.transport.start(self._session)
        self._session.on_bytes(data)

    def _refuse(self, data: bytes) -> None:
        transport = self._session.transport
        text = "plaintext, and this port requires TLS: use https, or set tls_ca_file"
        text += " (LIBEVRPC_CLIENT_TLS_CA_FILE)"
        self._tls.warn(transport.peer, text)
        if refusal := connection_refusal(data, text):
            transport.send(refusal)
        elif b" HTTP/1." in data.partition(b"\n")[0] and data[:3].isupper():
            transport.send(
                f"HTTP/1.1 400 Bad Request\r\nConnection: close\r\n\r\n{text}\n".encode()
            )
        else:
            self._session.close(text)
        transport.finish(text)

    def on_eof(self) -> None:
        """See `TransportOwner`."""
        self._session.on_eof()

    def on_shut(self, reason: str) -> None:
        """See `TransportOwner`."""
        self._session.on_shut(reason)
