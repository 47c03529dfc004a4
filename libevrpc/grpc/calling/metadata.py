"""Checks the metadata that a program gives a channel, and returns what the server has sent."""

import contextlib
import re
from collections.abc import Iterable, Mapping
from typing import Any

from libevrpc.protocols.http2.fields import CONNECTION_HEADERS
from libevrpc.protocols.metadata import Metadatum, fields_of, joined, pairs_of, values_of

# "Custom-Metadata" in gRPC's "PROTOCOL-HTTP2".
_KEY = re.compile(r"[0-9a-z_.-]+")
_TEXT = re.compile(r"[ -~]*")
_OF_TRANSPORT = CONNECTION_HEADERS | {
    *("user-agent", "te", "content-type", "content-length", "grpc-encoding"),
    *("grpc-accept-encoding", "grpc-timeout", "grpc-message", "grpc-previous-rpc-attempts"),
}
"""These describe one connection or call, and are dropped. Handlers and HTTP gateways pass them on
with the metadata of their own request."""


def checked_fields(pairs: Iterable[tuple[Any, Any]]) -> dict[str, str]:
    """Return the metadata of a request as it is sent.

    Raises:
        ValueError: gRPC cannot carry a key or a value.
        TypeError: a value is neither text nor bytes, or is text although its key ends with -bin.
    """
    kept = []
    for given, value in pairs:
        key = given.decode("latin-1") if isinstance(given, bytes) else given
        if not _KEY.fullmatch(key):
            raise ValueError(f"metadata key {key!r}: must consist of 0-9, a-z, _, . and -")
        binary = key.endswith("-bin")
        if value is None:  # as with grpcio
            value = b""
        if not isinstance(value, bytes if binary else (str, bytes)):
            right = "bytes" if binary else "text"
            raise TypeError(f"metadata {key!r} is of type {type(value).__name__}: must be {right}")
        if not binary:
            value = value.decode("latin-1") if isinstance(value, bytes) else value
            if not _TEXT.fullmatch(value):  # the value may be a secret, so the error omits it
                raise ValueError(f"metadata {key!r}: must be printable ASCII, or end with -bin")
            value = value.strip(" ")
        if key not in _OF_TRANSPORT:
            kept.append((key, value))
    return fields_of(kept)


def merged(first: Mapping[str, str], second: Mapping[str, str]) -> dict[str, str]:
    """Return the metadata of both; a key that both have is repeated."""
    return joined(
        (key, each)
        for fields in (first, second)
        for key, value in fields.items()
        for each in values_of(key, value)
    )


def received_pairs(fields: Mapping[str, str]) -> tuple[Metadatum, ...]:
    """Return the server's metadata, without the status and without values of invalid base64."""
    pairs: list[Metadatum] = []
    for key, value in fields.items():
        if key != "grpc-status":
            with contextlib.suppress(ValueError):
                pairs += pairs_of({key: value})
    return tuple(pairs)
