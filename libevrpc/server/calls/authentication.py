"""Authentication of a server's clients by token and certificate, before any method is looked up."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from math import inf
from typing import TYPE_CHECKING

from libevrpc.config.credentials import Tokens
from libevrpc.errors import Errno
from libevrpc.net.transport import Transport
from libevrpc.protocols.adapter import AdapterRequest
from libevrpc.protocols.events import BadRequest, Event, Request, SignedRequest
from libevrpc.protocols.prpc.codec import MAGIC, encode_error
from libevrpc.protocols.prpc.extensions import PING_ID

if TYPE_CHECKING:
    from libevrpc.net.tls import AcceptedSocket, ServerTls
    from libevrpc.server.session import Session

__all__ = [
    "MISSING",
    "REVOKED",
    "WRONG",
    "Authenticator",
    "CheckedEvents",
    "PeerCredentials",
    "TlsCheck",
]

log = logging.getLogger(__name__)

MISSING = (
    "no token was sent, and this server takes calls only with one: set token_file, in [client] for"
    " clients, in [server] for a server that reports, --token-file for the libevrpc program"
)
MISSING_FROM_ADAPTER = (
    "no token was sent, and this server takes calls only with one: HTTP and gRPC send it as"
    " Authorization: Bearer; mprpc and TinyRPC have no place for one"
)
WRONG = "the token that was sent is not one of this server's: check the client's token_file"
REVOKED = "the token that was sent has been removed from this server's token_file"
_WARN_EVERY_S = 10.0
"""One warning at most in this time, for all clients together."""


@dataclass(slots=True)
class CheckedEvents:
    """What `Authenticator.check` decided.

    Attributes:
        allowed: events to handle.
        refused: requests to refuse, with the reason of each.
        authenticated: a valid token was sent, so later requests need none.
        close: a wrong token was sent: close the connection behind the refusals.
        tokens: the valid tokens, in the order of their requests.
        name: of the token that has authenticated the connection.
    """

    allowed: list[Event] = field(default_factory=list)
    refused: list[tuple[Request | BadRequest, str]] = field(default_factory=list)
    authenticated: bool = False
    close: bool = False
    tokens: list[bytes] = field(default_factory=list, repr=False)
    name: str = ""


@dataclass(slots=True)
class PeerCredentials:
    """What the peer of one connection has proved. Only its pool thread writes them.

    Attributes:
        names: of the connection's token and its certificate.
        token: the last valid token that the peer has sent.
        token_name: its name, if it holds for the whole connection, as in PRPC; otherwise None.
        revoked_s: when such a token was found removed; infinity while it is valid.
        accepted: every token that was valid when the peer sent it. Over gRPC, a call with an
            earlier token may be checked after one with the latest.
    """

    names: tuple[str, ...] = ()
    token: bytes = field(default=b"", repr=False)
    token_name: str | None = None
    revoked_s: float = inf
    accepted: frozenset[bytes] = field(default=frozenset(), repr=False)

    def update(self, checked: CheckedEvents) -> None:
        """Keep the valid tokens that `Authenticator.check` has found, if any."""
        if checked.tokens:
            self.token, self.accepted = checked.tokens[-1], self.accepted.union(checked.tokens)
        if checked.authenticated:
            self.token_name = checked.name
            self.names = (checked.name, *self.names) if checked.name else self.names

    def identities(self, request: Request) -> tuple[str, ...]:
        """Return the names of a request's caller."""
        own = request.token_name if isinstance(request, AdapterRequest) else ""
        return (own, *self.names) if own else self.names


class Authenticator:
    """Checks the tokens that clients send. One per server; thread-safe.

    A connection without a token stays open, so that each of its calls is refused with the reason.
    None of them counts as its first message, so `handshake_timeout_s` closes it. A connection
    with a wrong token is closed behind the refusal: clients send theirs once per connection,
    brpc's with the first request, so only a new connection can bring the right one.
    """

    __slots__ = ("_next_warning_s", "tokens")

    def __init__(self, tokens: Callable[[], Tokens | None]) -> None:
        self.tokens = tokens
        self._next_warning_s = 0.0

    def accepts(self, token: bytes) -> bool:
        """Return True if `token` is one of this server's."""
        return self.name_of(token) is not None

    def name_of(self, token: bytes) -> str | None:
        """Return the name of a token, empty if it has none; None if it is not accepted."""
        tokens = self.tokens() if token else None
        return tokens.name_of(token) if tokens is not None and tokens.accept(token) else None

    def check(self, events: Sequence[Event], peer: str, now_s: float) -> CheckedEvents:
        """Separate the events of a connection that has sent no valid token yet.

        Requests of other protocols than PRPC are allowed with `auth_error` set where their token
        is missing or wrong: they are refused in their turn, behind earlier answers.
        """
        checked = CheckedEvents()
        for index, event in enumerate(events):
            error = ""
            if isinstance(event, SignedRequest):
                token = event.authentication_data
                if not checked.close and (name := self.name_of(token)) is not None:
                    checked.authenticated, checked.name = True, name
                    checked.tokens.append(token)
                    checked.allowed += events[index:]
                    return checked
                checked.close = True
                error = WRONG if token else MISSING
                checked.refused.append((event, error))
            elif isinstance(event, AdapterRequest):
                if (name := self.name_of(event.token)) is not None:
                    event.token_name = name
                    checked.tokens.append(event.token)
                else:
                    error = event.auth_error = WRONG if event.token else MISSING_FROM_ADAPTER
                checked.allowed.append(event)
            elif isinstance(event, Request | BadRequest):
                error = WRONG if checked.close else MISSING
                checked.refused.append((event, error))
            else:
                checked.allowed.append(event)
            if error and now_s >= self._next_warning_s:
                self._next_warning_s = now_s + _WARN_EVERY_S
                log.warning("refused peer=%s: %s", peer, error)
        return checked


class TlsCheck:
    """Owns a transport until its first message: refuses plaintext, or notes the certificate."""

    def __init__(
        self, tls: ServerTls, sock: AcceptedSocket, transport: Transport, session: Session
    ) -> None:
        self._tls, self._sock, self._transport, self._session = tls, sock, transport, session
        self._passed = False

    def on_bytes(self, data: bytes) -> None:
        """See `TransportOwner`."""
        if self._sock.plaintext and self._tls.required:
            self._refuse(data)
            return
        if not self._passed:
            self._passed, self._session.credentials.names = True, self._sock.peer_names()
            self._transport.start(self._session)
        self._session.on_bytes(data)

    def _refuse(self, data: bytes) -> None:
        text = "plaintext, and this port requires TLS: use https, or set tls_ca_file"
        text += " (LIBEVRPC_CLIENT_TLS_CA_FILE)"
        self._tls.warn(self._session.peer, text)
        if data.startswith(MAGIC):  # as the answer to a wrong token, which fails all calls
            self._transport.send(encode_error(PING_ID, Errno.UNAUTHENTICATED, text))
        elif b" HTTP/1." in data.partition(b"\n")[0] and data[:3].isupper():
            self._transport.send(
                f"HTTP/1.1 400 Bad Request\r\nConnection: close\r\n\r\n{text}\n".encode()
            )
        else:
            self._session.close(text)
        self._transport.finish(text)

    def on_eof(self) -> None:
        """See `TransportOwner`."""
        self._session.on_eof()

    def on_shut(self, reason: str) -> None:
        """See `TransportOwner`."""
        self._session.on_shut(reason)
