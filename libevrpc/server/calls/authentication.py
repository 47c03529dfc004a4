"""Authentication of a server's clients by token and certificate, before any method is looked up."""

import logging
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from math import inf

from libevrpc.config.credentials import Tokens
from libevrpc.errors import STATUS_ERRNO_BASE, Errno, RpcError, StatusCode
from libevrpc.net.addresses import certifies_any
from libevrpc.observe.throttle import Throttle
from libevrpc.protocols.engine import TokenPlace
from libevrpc.protocols.events import Head, Request
from libevrpc.protocols.prpc.extensions import INTERNAL_SERVICE, Forwarded
from libevrpc.registry.targets import parse_targets

log = logging.getLogger(__name__)

MISSING = (
    "no token was sent, and this server takes calls only with one: set token_file, in [client] for"
    " clients, in [server] for a server that reports, --token-file for the libevrpc program"
)
MISSING_FROM_ADAPTER = (
    "no token was sent, and this server takes calls only with one: HTTP and gRPC send it as"
    " Authorization: Bearer; mprpc and TinyRPC have no place for one"
)
NO_CERTIFICATE = "this method takes calls only with a client certificate or a token"
WRONG = "the token that was sent is not one of this server's: check the client's token_file"
REVOKED = "the token that was sent has been removed from this server's token_file"
_NOT_OF_CONNECTION = STATUS_ERRNO_BASE + StatusCode.UNAUTHENTICATED
"""Refuses one forwarded call. At 1004, a client would give up its connection and all its calls."""

ONEWAY_GRACE_S = 1.0
"""How long one-way calls are still accepted after a revocation: until `TokenWatch` has closed an
idle connection."""


def _plaintext_properties() -> dict[str, list[bytes]]:
    return {"transport_security_type": [b"insecure"], "security_level": [b"TSI_SECURITY_NONE"]}


def admin_among(names: Iterable[str], admins: Iterable[str]) -> str:
    """Return the first of a caller's names that the setting `admins` has; empty if there is none.

    A caller on loopback is no exception: it may be a proxy that passes on anybody's requests.
    """
    allowed = " ".join(admins).split()
    if "*" in allowed:
        return next(iter(names), "anonymous")
    return next((name for name in names if name in allowed), "")


class Authenticator:
    """Knows the tokens of one server. Thread-safe.

    Attributes:
        warnings: limits the warnings about refusals, for all clients together.
    """

    __slots__ = ("tokens", "warnings")

    def __init__(self, tokens: Callable[[], Tokens | None]) -> None:
        self.tokens = tokens
        self.warnings = Throttle()

    def accepts(self, token: bytes | None) -> bool:
        """Return True if `token` is one of this server's."""
        return self.name_of(token) is not None

    def name_of(self, token: bytes | None) -> str | None:
        """Return the name of a token, empty if it has none; None if it is not accepted."""
        if not token:
            return None
        tokens = self.tokens()
        return None if tokens is None else tokens.name_of(token)


@dataclass(slots=True, eq=False, repr=False)
class PeerCredentials:
    """What the peer of one connection has proved. Only its pool thread writes them.

    A connection without a token stays open, so that each of its calls is refused with the reason.
    None of them counts as its first message, so `handshake_timeout_s` closes it.

    Attributes:
        names: the names of the connection's token and its certificate.
        token: the last valid token that the peer has sent.
        token_name: its name, if it holds for the whole connection; otherwise None.
        revoked_s: when such a token was found removed; infinity while it is valid.
        has_passed: a request has passed `check`.
        ends_connection: a wrong token has come where a client sends one per connection, so only a
            new connection can bring the right one.
        properties: returns gRPC's `auth_context` of the connection. Any thread.
    """

    _authenticator: Authenticator | None  # None once requests need no token
    _accepted: tuple[bytes, ...] = ()  # every token that was valid when it was sent
    names: tuple[str, ...] = ()
    token: bytes = b""
    token_name: str | None = None
    revoked_s: float = inf
    has_passed: bool = False
    ends_connection: bool = False
    properties: Callable[[], dict[str, list[bytes]]] = _plaintext_properties
    _of_server: Authenticator | None = field(init=False)

    def __post_init__(self) -> None:
        self._of_server = self._authenticator

    @property
    def settled(self) -> bool:
        """True while every request would pass `check`."""
        return self._authenticator is None and self.revoked_s == inf

    def accepts(self, token: bytes | None) -> bool:
        """Return True if a message with this token is of an authenticated caller."""
        return self._authenticator is None or self._authenticator.accepts(token)

    def identities(self, token_name: str, head: Head | None = None) -> tuple[str, ...]:
        """Return the names of a caller whose request has this head, and a token of this name."""
        names = head.names if type(head) is Forwarded else self.names
        return (token_name, *names) if token_name else names

    def names_with(self, token: bytes | None) -> tuple[str, ...]:
        """Return the names of the reader of a page, who has sent this token."""
        return self.identities((self._of_server and self._of_server.name_of(token)) or "")

    def proof_of(self, request: Request) -> tuple[bool, tuple[str, ...], bytes]:
        """Return whether a request's caller uses TLS, its certificate's names, and its token."""
        if type(head := request.head) is Forwarded:
            return head.has_tls, head.names, head.token
        token = self.token if self.token_name is not None else request.token
        has_tls = self.properties is not _plaintext_properties
        return has_tls, self.certified_names(), (self._of_server and token) or b""

    def certified_names(self) -> tuple[str, ...]:
        """Return the names in the peer's certificate."""
        return self.names[1:] if self.token_name else self.names

    def is_center_of(self, registry: str) -> bool:
        """Return True if the peer's certificate names the host of a center in this setting."""
        targets = parse_targets(registry) if registry.strip() else ()
        centers = (end for each in targets if each.scheme == "center" for end in each.endpoints)
        return certifies_any(self.properties(), (each.host for each in centers))

    def properties_for(self, head: Head) -> dict[str, list[bytes]]:
        """Return the `properties`, but never a forwarding server's certificate as a caller's."""
        properties = self.properties()
        if type(head) is not Forwarded:
            return properties
        if not head.has_tls:
            return _plaintext_properties()
        kept = {key: each for key, each in properties.items() if "security" in key}
        names = [name.encode(errors="replace") for name in head.names]
        return kept | {"x509_subject_alternative_name": names} if names else kept

    def check_forwarded(
        self,
        head: Forwarded,
        check_peer: Callable[[Forwarded, tuple[str, ...]], RpcError | None] | None,
        checked: str | RpcError,
    ) -> str | RpcError:
        """Do `check` for the original caller, given its result for the forwarding server."""
        if isinstance(checked, RpcError):
            return checked
        if check_peer is None:  # The sender's map shows an earlier process at this address.
            return RpcError.from_errno(Errno.STOPPING, f"this server owns no key of {head.service}")
        if error := check_peer(head, self.certified_names()):
            return error
        name = "" if self._of_server is None else self._of_server.name_of(head.token)
        return (
            RpcError(StatusCode.UNAUTHENTICATED, WRONG, errno=_NOT_OF_CONNECTION)
            if name is None
            else name
        )

    def check(
        self, request: Request, peer: str, now_s: float, by_certificate: bool = False
    ) -> str | RpcError:
        """Return the name of a request's own token, empty if there is none; or its refusal.

        With `by_certificate`, a client certificate replaces a token that each request would carry.
        """
        if self.revoked_s < inf and not self._outlasts_token(request, now_s):
            return RpcError.from_errno(Errno.STOPPING, REVOKED)  # clients repeat it with a new one
        if (authenticator := self._authenticator) is None:
            self.has_passed = True
            return ""
        token = request.token
        features = request.engine.features
        by_certificate &= token is None and features.token is TokenPlace.EACH_REQUEST
        if by_certificate and "x509_pem_cert" in self.properties():  # TLS has verified it
            self.has_passed = True
            return ""
        name = None if self.ends_connection else authenticator.name_of(token)
        if name is not None and token is not None:
            self.has_passed = True
            self.token = token
            if token not in self._accepted:
                self._accepted += (token,)
            if features.token is not TokenPlace.FIRST_REQUEST:
                return name
            self._authenticator = None
            self.token_name = name
            self.names = self.identities(name)
            return ""
        if features.token is not TokenPlace.EACH_REQUEST:
            self.ends_connection |= token is not None
        elif token in self._accepted and not features.ordered:
            # After GOAWAY and this number, our gRPC clients repeat the call on a new connection,
            # for which they read their token again. Others see only the status.
            return RpcError(StatusCode.UNAUTHENTICATED, REVOKED, errno=Errno.STOPPING)
        if token or (token is None and self.ends_connection):
            text = WRONG
        elif by_certificate:
            text = NO_CERTIFICATE
        elif features.token is TokenPlace.FIRST_REQUEST:
            text = MISSING
        else:
            text = MISSING_FROM_ADAPTER
        if authenticator.warnings.due(now_s):
            log.warning("refused peer=%s: %s", peer, text)
        return RpcError.from_errno(Errno.UNAUTHENTICATED, text)

    def _outlasts_token(self, request: Request, now_s: float) -> bool:
        """Return True for a request that is still served on a connection with a revoked token.

        Running calls need heartbeats and cancels. A one-way call that was sent before the GOAWAY
        arrived would be lost in a rotation, since its client learns of no refusal.
        """
        if request.service == INTERNAL_SERVICE:
            return request.method in ("Ping", "Cancel")
        return request.oneway and now_s < self.revoked_s + ONEWAY_GRACE_S
