"""Keeps the pages of other sites from a port that only loopback protects. Pure.

A browser on this machine reaches loopback for any page. The page can send requests that need no
preflight, and it can read the replies once its own host name resolves to loopback (DNS rebinding).
"""

import re
from collections.abc import Container

from libevrpc.protocols.http.messages import HttpHead

_PORT = re.compile(r":[0-9]*$")
_LOCAL = re.compile(r"[0-9.]*|\[[0-9a-f:.]+\]|(.+\.)?localhost\.?")
"""No name server decides where these hosts lead: addresses, and the names of RFC 6761, 6.3."""


def host_of(address: str) -> str:
    """Return the host of an origin, or of an address with or without a port."""
    return _PORT.sub("", address.rpartition("/")[2]).lower()


def foreign_site(head: HttpHead, own_hosts: Container[str] = ()) -> str:
    """Return the other site for which a browser may have sent a request; empty if there is none.

    A browser sends `Origin` unless the method is GET or HEAD (Fetch Standard, 3.2), so a call
    without it comes from another program, which may name any host. So may a proxy's health check.
    """
    headers = head.headers
    address, origin = headers.get("host", ""), headers.get("origin")
    if origin is None:
        is_probe = head.path in ("/health", "/health/live", "/health/ready")
        is_browser = headers.get("user-agent", "").startswith("Mozilla/")
        if head.method not in ("GET", "HEAD") or (is_probe and not is_browser):
            return ""
    elif origin.partition("://")[2].lower() != address.lower():
        return f"the origin {origin}"
    if (host := host_of(address)) not in own_hosts and not _LOCAL.fullmatch(host):
        return f"the host name {host}"
    # A link may lead here, but no page may embed a reply (W3C, "Fetch Metadata Request Headers").
    is_foreign = headers.get("sec-fetch-site") in ("cross-site", "same-site")
    return "another site" if is_foreign and headers.get("sec-fetch-dest") != "document" else ""
