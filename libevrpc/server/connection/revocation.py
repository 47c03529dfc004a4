"""End the connections and calls whose token has been removed from the server's file."""

import logging
from collections.abc import Collection
from math import inf

from libevrpc.config.credentials import Tokens
from libevrpc.errors import Errno, StatusCode
from libevrpc.net.eventloop import EventLoop
from libevrpc.server.calls.authentication import REVOKED, Authenticator
from libevrpc.server.calls.call import ServerCall
from libevrpc.server.calls.endings import Interruption
from libevrpc.server.connection.lifetime import STOP_NOTICE_S
from libevrpc.server.connection.session import Session

log = logging.getLogger(__name__)

CHECK_EVERY_S = 0.25


class TokenWatch:
    """Compares the connections of a pool thread with the token file after each change.

    A PRPC connection sends its token once, so the whole connection is revoked. Other protocols
    send one with each request, and a proxy may carry several callers on one connection, so only
    the calls with that token are revoked. Loop thread only.
    """

    def __init__(
        self,
        loop: EventLoop,
        open_sessions: Collection[Session],
        authenticator: Authenticator,
        drain_s: float,
    ) -> None:
        self._loop = loop
        self._open_sessions = open_sessions
        self._authenticator = authenticator
        self._drain_s = drain_s
        self._seen: Tokens | None = None
        self._sessions: list[Session] = []
        self._calls: dict[ServerCall, float] = {}  # with the instant of their revocation

    def check(self) -> None:
        """Look for a change, end what has had its time, and plan the next check."""
        loop = self._loop
        loop.call_at(loop.now_s + CHECK_EVERY_S, self.check)
        tokens = self._authenticator.tokens()
        if tokens is not None and tokens is not self._seen:
            self._find_revoked(tokens, loop.now_s)
            self._seen = tokens
        self._end_drained(loop.now_s)

    def _find_revoked(self, tokens: Tokens, now_s: float) -> None:
        earlier = self._calls
        self._calls = {}
        self._sessions = []

        def is_revoked(token: bytes, name: str) -> bool:
            return tokens.name_of(token) != name

        for session in list(self._open_sessions):
            peer = session.calls.credentials
            revoked = peer.token_name is not None and is_revoked(peer.token, peer.token_name)
            # A token behind another of its name is being replaced. Clients that reconnect now have
            # no call on this connection when the token is removed. With the reason IDLE they
            # reconnect at once, and do not set the server aside.
            if revoked or (peer.token and not tokens.is_first(peer.token)):
                session.send_goaway()
            if revoked:
                log.info("token revoked peer=%s name=%r", session.calls.peer, peer.token_name)
                self._sessions.append(session)
                peer.revoked_s = min(peer.revoked_s, now_s)
            else:
                peer.revoked_s = inf
            session.calls.update_shortcut()
            if peer.token_name is not None:  # the connection's token covers all its calls
                continue
            for call in list(session.calls.in_flight.values()):
                by_certificate = call.entry.admits_certificates and call.request.token is None
                if not by_certificate and is_revoked(call.request.token or b"", call.token_name):
                    self._calls[call] = earlier.get(call, now_s)

    def _end_drained(self, now_s: float) -> None:
        over_s = now_s - self._drain_s
        ended = Interruption(StatusCode.UNAUTHENTICATED, REVOKED, errno=Errno.UNAUTHENTICATED)
        for call in [call for call, since_s in self._calls.items() if since_s <= over_s]:
            del self._calls[call]
            call.owner.finish(call, ended)
        self._sessions = [each for each in self._sessions if each in self._open_sessions]
        for session in self._sessions:
            revoked_s = session.calls.credentials.revoked_s
            if drained := revoked_s <= over_s:
                session.calls.interrupt(lambda _: ended)
            if now_s >= revoked_s + STOP_NOTICE_S and (drained or session.lifetime.is_idle()):
                # A client may read nothing while it makes only one-way calls. After a reset
                # its next send fails and is repeated; after an orderly close it would be lost.
                session.lifetime.close(REVOKED, reset=not drained)
