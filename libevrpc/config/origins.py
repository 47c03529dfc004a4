"""Reads the origins of web pages, as the setting `cors_origins` names them."""

import re

_ORIGIN = re.compile(r"([a-z][a-z0-9+.-]*)://([a-z0-9._-]+|\[[0-9a-f:.]+\])(?::([0-9]{1,5}))?/?")
_DEFAULT_PORTS = {"http": 80, "https": 443}


def canonical_origin(text: str) -> str:
    """Return an origin as browsers send it (RFC 6454, 6.2), or an empty text if it is none."""
    if (found := _ORIGIN.fullmatch(text.lower())) is None:
        return ""
    scheme, host, port = found.groups()
    if port is None or int(port) == _DEFAULT_PORTS.get(scheme):
        return f"{scheme}://{host}"
    return f"{scheme}://{host}:{int(port)}"
