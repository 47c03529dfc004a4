"""The files with which a launched registry serves TLS, and connections that it accepts."""

import http.client
import ssl
from dataclasses import dataclass
from pathlib import Path

__all__ = ["ServerFiles", "http_connection"]


@dataclass(frozen=True, slots=True)
class ServerFiles:
    """PEM files of a server.

    Attributes:
        ca: the issuer of its certificate, and of those that it accepts.
        cert: names its address. It is also valid for a client, so the launcher can use it.
        key: in PKCS #8, the only form that ZooKeeper reads.
    """

    ca: Path
    cert: Path
    key: Path


def http_connection(
    address: str, timeout_s: float, tls: ServerFiles | None
) -> http.client.HTTPConnection:
    """Return a connection to a server, which opens at its first request."""
    if tls is None:
        return http.client.HTTPConnection(address, timeout=timeout_s)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(tls.ca)
    context.load_cert_chain(tls.cert, tls.key)
    return http.client.HTTPSConnection(address, timeout=timeout_s, context=context)
