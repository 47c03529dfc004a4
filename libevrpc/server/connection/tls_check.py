"""`TlsCheck`: what a server with TLS does before the first message of a connection."""

from functools import partial
from typing import TYPE_CHECKING, Any

from libevrpc.protocols.prpc.server import connection_refusal
from libevrpc.server.connection.session import Session

if TYPE_CHECKING:
    from libevrpc.net.tls import AcceptedSocket, ServerTls

_NAME_KINDS = {"DNS": "peer_dns", "URI": "peer_uri", "email": "peer_email", "IP Address": "peer_ip"}
"""The kinds of alternative names in a certificate, and gRPC's property for each."""


class TlsCheck:
    """Owns a transport until its first message: refuses plaintext, or notes the certificate."""

    def __init__(self, tls: ServerTls, sock: AcceptedSocket, session: Session) -> None:
        self._tls = tls
        self._sock = sock
        self._session = session
        self._passed = False
        session.lifetime.tls = sock

    def on_bytes(self, data: bytes) -> None:
        """See `TransportOwner`."""
        if self._sock.plaintext and self._tls.required:
            self._refuse(data)
            return
        if not self._passed:
            credentials = self._session.calls.credentials
            self._passed = True
            credentials.names = self._sock.peer_names()
            if not self._sock.plaintext:
                credentials.properties = partial(_properties, self._sock)
            self._session.transport.start(self._session)
        self._session.on_bytes(data)

    def _refuse(self, data: bytes) -> None:
        transport = self._session.transport
        text = "plaintext, and this port requires TLS: use https, or set tls_ca_file"
        text += " (LIBEVRPC_CLIENT_TLS_CA_FILE, or [client] in the file of --config;"
        text += " a server that registers reads [server])"
        refusal = connection_refusal(data, text)  # A probe or a browser speaks no RPC protocol.
        self._tls.warn(transport.peer, text, is_refusal=bool(refusal))
        if refusal:
            transport.send(refusal)
        elif b" HTTP/1." in data.partition(b"\n")[0] and data[:3].isupper():
            transport.send(
                f"HTTP/1.1 400 Bad Request\r\nConnection: close\r\n\r\n{text}\n".encode()
            )
        else:  # also for HTTP/2: after a GOAWAY, grpcio would connect again without a pause
            self._session.close(text)
        transport.finish(text)

    def on_eof(self) -> None:
        """See `TransportOwner`."""
        self._session.on_eof()

    def on_shut(self, reason: str) -> None:
        """See `TransportOwner`."""
        self._session.on_shut(reason)


def _properties(sock: AcceptedSocket) -> dict[str, list[bytes]]:
    """Return what TLS has proved, under the names in gRPC's grpc_security_constants.h."""
    import ssl  # a server without TLS does not load OpenSSL

    with sock.tls_lock:
        reused = sock.tls.session_reused
        encoded = sock.tls.getpeercert(binary_form=True)
        certificate: Any = sock.tls.getpeercert() or {}
    subject = [pair for part in certificate.get("subject", ()) for pair in part]
    others = certificate.get("subjectAltName", ())
    found = {
        "transport_security_type": ["ssl"],
        "security_level": ["TSI_PRIVACY_AND_INTEGRITY"],
        "ssl_session_reused": ["true" if reused else "false"],
        "x509_common_name": [name for kind, name in subject if kind == "commonName"],
        "x509_subject_alternative_name": [name for kind, name in others if kind in _NAME_KINDS],
        "x509_pem_cert": [ssl.DER_cert_to_PEM_cert(encoded)] if encoded else [],
        **{
            key: [name for each, name in others if each == kind]
            for kind, key in _NAME_KINDS.items()
        },
    }
    return {key: [each.encode() for each in values] for key, values in found.items() if values}
