"""Lets the pages of named origins call a server (Fetch Standard, 3.3 "CORS protocol").

Credentials are never allowed, so a browser adds no cookie and no password that it has stored. A
page sends its token itself, in the header `Authorization`.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace

from libevrpc.protocols.http.messages import HttpHead, HttpReply

_ALLOW_ORIGIN = "Access-Control-Allow-Origin"
_PREFLIGHT_KEPT_S = 600


def preflight_reply(origins: Collection[str], head: HttpHead) -> HttpReply | None:
    """Return the answer to the preflight of a named origin; None if the request is another one.

    It is the same for all paths, because a preflight has no token and must not show what is served.
    """
    headers = head.headers
    method = headers.get("access-control-request-method")
    if head.method != "OPTIONS" or method is None or headers.get("origin") not in origins:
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
