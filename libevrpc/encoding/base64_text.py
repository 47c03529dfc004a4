"""Converts bytes to and from base64, for JSON. Pure."""

from base64 import b64decode, b64encode
from typing import Any

from libevrpc.errors import ProtocolError

BYTES = (bytes, bytearray, memoryview)


def to_base64(value: Any) -> Any:
    """Return bytes as text in base64, and any other value as it is."""
    return b64encode(value).decode() if isinstance(value, BYTES) else value


def from_base64(value: Any) -> Any:
    """Return the bytes of a text in base64, and any other value as it is.

    Raises:
        ProtocolError: the text is not base64.
    """
    try:
        return b64decode(value, validate=True) if isinstance(value, str) else value
    except ValueError:
        raise ProtocolError(f"{value[:60]!r} is not base64") from None
