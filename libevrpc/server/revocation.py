"""End the connections and calls whose token has been removed from the server's file."""

from __future__ import annotations

import logging
from math import inf
from typing import TYPE_CHECKING

from libevrpc.config.credentials import Tokens
from libevrpc.errors import Errno
from libevrpc.protocols.adapter import AdapterRequest
from libevrpc.protocols.prpc.extensions import IDLE
from libevrpc.server.calls.authentication import REVOKED, Authenticator
from libevrpc.server.calls.call import ServerCall
from libevrpc.server.session import STOP_NOTICE_S, Session

if TYPE_CHECKING:
    from libevrpc.server.thread_pool import PoolThread

__all__ = ["ONEWAY_GRACE_S", "TokenWatch"]

log = logging.getLogger(__name__)

CHECK_EVERY_S = 0.25
ONEWAY_GRACE_S = STOP_NOTICE_S + 2 * CHECK_EVERY_S
"""How long one-way calls are still accepted: until an idle connection has been closed."""


class TokenWatch:
    """Compares the connections of a pool thread with the token file after each change.

    A PRPC connection sends its token once, so the whole connection is revoked. Other protocols
    send one with each request, and a proxy may carry several callers on one connection, so only
    the calls with that token are revoked. Pool thread only.
    """

    def __init__(self, thread: PoolThread, authenticator: Authenticator) -> None:
        self._thread, self._authenticator = thread, authenticator
        self._seen: Tokens | None = None
        self._sessions: list[Session] = []
        self._calls: dict[ServerCall, float] = {}  # with the instant of their revocation

    def check(self) -> None:
        """Look for a change, end what has had its time, and plan the next check."""
        loop = self._thread.loop
        loop.call_at(loop.now_s + CHECK_EVERY_S, self.check)
        tokens = self._authenticator.tokens()
        if tokens is not None and tokens is not self._seen:
            self._find_revoked(tokens, loop.now_s)
            self._seen = tokens
        self._end_drained(loop.now_s)

    def _find_revoked(self, tokens: Tokens, now_s: float) -> None:
        earlier, self._calls, self._sessions = self._calls, {}, []

        def is_revoked(token: bytes, name: str) -> bool:
            return not tokens.accept(token) or tokens.name_of(token) != name

        for session in list(self._thread.sessions):
            peer = session.credentials
            revoked = peer.token_name is not None and is_revoked(peer.token, peer.token_name)
            # A token behind another of its name is being replaced. Clients that reconnect now have
            # no call on this connection when the token is removed. With the reason IDLE they
            # reconnect at once, and do not set the server aside.
            if revoked or (peer.token and not tokens.is_first(peer.token)):
                session.send_goaway(IDLE)
            if revoked:
                log.info("token revoked peer=%s name=%r", session.peer, peer.token_name)
                self._sessions.append(session)
                session.leave_fast_path()
            peer.revoked_s = min(peer.revoked_s, now_s) if revoked else inf
            for call in list(session.in_flight) if peer.token_name is None else ():
                request = call.request
                if isinstance(request, AdapterRequest) and is_revoked(
                    request.token, request.token_name
                ):
                    self._calls[call] = earlier.get(call, now_s)

    def _end_drained(self, now_s: float) -> None:
        over_s = now_s - self._thread.settings.drain_s
        for call in [call for call, since_s in self._calls.items() if since_s <= over_s]:
            del self._calls[call]
            call.session.cancel_with(call, Errno.UNAUTHENTICATED, REVOKED)
        self._sessions = [each for each in self._sessions if each in self._thread.sessions]
        for session in self._sessions:
            revoked_s = session.credentials.revoked_s
            drained = revoked_s <= over_s
            for call in list(session.in_flight) if drained else ():
                session.cancel_with(call, Errno.UNAUTHENTICATED, REVOKED)
            if now_s >= revoked_s + STOP_NOTICE_S and (drained or session.is_idle()):
                # Earlier clients read nothing while they make only one-way calls. After a reset
                # their next send fails and is repeated; after an orderly close it would be lost.
                session.close(REVOKED, reset=not drained)
