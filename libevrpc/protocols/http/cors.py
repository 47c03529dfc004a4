"""Lets the pages of named origins call a server (Fetch Standard, 3.3 "CORS protocol").

Credentials are never allowed, so a browser adds no cookie and no password that it has stored. A
page sends its token itself, in the header `Authorization`.
"""

from collections.abc import Collection

from libevrpc.clock import monotonic_s
from libevrpc.observe.failures import get_logger
from libevrpc.observe.oneline import visible
from libevrpc.observe.throttle import Throttle
from libevrpc.protocols.http.messages import Headers, HttpHead, HttpReply

log = get_logger(__name__)

_ALLOW_ORIGIN = "Access-Control-Allow-Origin"
_VARY = ("Vary", "Origin")
_EXPOSE_ALL = ("Access-Control-Expose-Headers", "*")
_PREFLIGHT_KEPT_S = 600


class Cors:
    """Admits the named origins, and logs the preflights of others. Thread-safe."""

    def __init__(self, origins: Collection[str]) -> None:
        self._origins = {each: (_VARY, (_ALLOW_ORIGIN, each), _EXPOSE_ALL) for each in origins}
        self._refusals = Throttle()

    def preflight_reply(self, head: HttpHead) -> HttpReply | None:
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

    def with_headers(self, head: HttpHead | None, own: Headers) -> Headers:
        """Return the headers of a reply, followed by those that let a named origin read it.

        Args:
            head: of the request; None if that is unreadable.
        """
        if not self._origins or head is None:
            return own
        for name, _ in own:
            if name.lower() == "access-control-allow-origin":
                return own  # A page of the program has decided.
        return own + self._origins.get(head.headers.get("origin", ""), (_VARY,))
