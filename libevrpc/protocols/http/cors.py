"""Lets the pages of named origins call a server (Fetch Standard, 3.3 "CORS protocol").

Credentials are never allowed, so a browser adds no cookie and no password that it has stored. A
page sends its token itself, in the header `Authorization`.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace

from libevrpc.clock import monotonic_s
from libevrpc.observe.failures import get_logger
from libevrpc.observe.oneline import visible
from libevrpc.observe.throttle import Throttle
from libevrpc.protocols.http.messages import HttpHead, HttpReply

log = get_logger(__name__)

_ALLOW_ORIGIN = "Access-Control-Allow-Origin"
_PREFLIGHT_KEPT_S = 600


class Preflights:
    """Answers the preflights of the named origins, and logs those of others. Thread-safe."""

    def __init__(self, origins: Collection[str]) -> None:
        self._origins = origins
        self._refusals = Throttle()

    def reply_to(self, head: HttpHead) -> HttpReply | None:
        """Return the answer to an OPTIONS request; None unless it is a named origin's preflight.

        It is the same for all paths: a preflight has no token, and must not show what is served.
        """
        headers = head.headers
        if (method := headers.get("access-control-request-method")) is None:
            return None
        if (origin := headers.get("origin", "")) not in self._origins:
            if self._refusals.due(monotonic_s()):  # A browser tells its page no reason.
                log.info("cors_origins does not admit a page origin=%s", visible(origin[:200]))
            return None
        allowed = (
            ("Access-Control-Allow-Methods", method),
            ("Access-Control-Allow-Headers", headers.get("access-control-request-headers", "")),
            ("Access-Control-Max-Age", str(_PREFLIGHT_KEPT_S)),
        )
        return HttpReply(204, b"", allowed)


def with_cors_headers(origins: Collection[str], head: HttpHead, reply: HttpReply) -> HttpReply:
    """Return a reply that the request's origin may read, if that is named."""
    if any(name.lower() == _ALLOW_ORIGIN.lower() for name, _ in reply.headers):
        return reply  # A page of the program has decided.
    added = [("Vary", "Origin")]
    if (origin := head.headers.get("origin", "")) in origins:
        added += [(_ALLOW_ORIGIN, origin), ("Access-Control-Expose-Headers", "*")]
    return replace(reply, headers=(*reply.headers, *added))
