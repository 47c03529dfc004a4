"""The JSON record of a server, the same in every registry that uses our own layout.

``{"v":1,"address":"10.0.0.7:9998","services":["echo.EchoService"],"weight":1.0,"tags":["red"],
"limit":0}``. Unknown keys are ignored; a known key with a wrong value makes the record invalid.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from libevrpc.errors import ConfigError
from libevrpc.net.addresses import LIMIT_MAX, TRANSPORTS, Endpoint, parse_endpoint
from libevrpc.registry.base import Announcement
from libevrpc.registry.session import RegistryError

VERSION = 1
RECORD_BYTES_MAX = 256 << 10
"""Longest record of one server."""


def encode_record(announcement: Announcement) -> bytes:
    """Return a server's record. Equal announcements give equal bytes.

    Raises:
        RegistryError: it would be longer than RECORD_BYTES_MAX.
    """
    record = {
        "v": VERSION,
        "address": announcement.address,
        "services": list(announcement.services),
        "weight": announcement.weight,
        "tags": list(announcement.tags),
        "limit": announcement.limit,
    }
    encoded = json.dumps(record, separators=(",", ":"), ensure_ascii=False).encode()
    if len(encoded) > RECORD_BYTES_MAX:
        raise RegistryError(
            f"record of {announcement.address}: {len(encoded)} bytes, at most {RECORD_BYTES_MAX}"
        )
    return encoded


def decode_record(encoded: bytes) -> Announcement:
    """Read a record.

    Raises:
        RegistryError: the record is invalid; no other exception.
    """
    if len(encoded) > RECORD_BYTES_MAX:
        raise RegistryError(f"record of {len(encoded)} bytes, at most {RECORD_BYTES_MAX}")
    return announcement_of(_parse_object(encoded))


def endpoint_of(announcement: Announcement) -> Endpoint:
    """Return the endpoint that a client balances over.

    Raises:
        RegistryError: the address or a figure is invalid.
    """
    try:
        return replace(
            parse_endpoint(announcement.address),
            weight=announcement.weight,
            tags=announcement.tags,
            limit=announcement.limit,
        )
    except ConfigError as exc:
        raise RegistryError(f"record: {exc}") from None


def encode_list(endpoints: Sequence[Endpoint]) -> bytes:
    """Return endpoints as they are cached on disk."""
    servers = [
        {
            "address": each.address,
            "weight": each.weight,
            "tags": each.tags,
            "limit": each.limit,
            "transport": each.transport,
        }
        for each in endpoints
    ]
    return json.dumps({"v": VERSION, "servers": servers}, separators=(",", ":")).encode()


def decode_list(encoded: bytes) -> tuple[Endpoint, ...]:
    """Read what `encode_list` wrote.

    Raises:
        RegistryError: the list is invalid; no other exception.
    """
    servers = _parse_object(encoded).get("servers")
    if not isinstance(servers, list):
        raise RegistryError('record: "servers" is not a list')
    return tuple(
        replace(endpoint_of(announcement_of(each)), transport=_transport(each)) for each in servers
    )


def _parse_object(encoded: bytes) -> dict[str, Any]:
    """Parse a JSON object of our version."""
    try:
        found = json.loads(encoded)
    except ValueError as exc:
        raise RegistryError(f"record is not JSON: {exc}") from None
    except RecursionError:
        raise RegistryError("record is not JSON: nested too deeply") from None
    if not isinstance(found, dict):
        raise RegistryError("record is not a JSON object")
    version = found.get("v", VERSION)
    if version != VERSION:
        raise RegistryError(f"record of version {version!r}; this libevrpc reads {VERSION}")
    return found


def announcement_of(found: Any) -> Announcement:
    """Return the announcement in a parsed record.

    Raises:
        RegistryError: the record is invalid.
    """
    if not isinstance(found, dict):
        raise RegistryError("record of a server is not a JSON object")
    address = found.get("address")
    if not isinstance(address, str):
        raise RegistryError('record: "address" is not a string')
    announcement = Announcement(
        address.strip(),
        _strings(found, "services"),
        _number(found, "weight", 1.0),
        _strings(found, "tags"),
        _limit(found),
    )
    return replace(announcement, address=endpoint_of(announcement).address)


def _transport(found: dict[str, Any]) -> str:
    transport = found.get("transport", "")
    if transport not in ("", *TRANSPORTS):
        raise RegistryError(f'record: "transport" is not one of {", ".join(TRANSPORTS)}')
    return str(transport)


def _strings(found: dict[str, Any], key: str) -> tuple[str, ...]:
    strings = found.get(key, [])
    if not isinstance(strings, list) or not all(isinstance(each, str) for each in strings):
        raise RegistryError(f'record: "{key}" is not a list of strings')
    try:
        "".join(strings).encode()
    except UnicodeEncodeError:
        raise RegistryError(f'record: "{key}" contains half a surrogate pair') from None
    return tuple(strings)


def _number(found: dict[str, Any], key: str, default: float) -> float:
    number = found.get(key, default)
    if isinstance(number, bool) or not isinstance(number, int | float):
        raise RegistryError(f'record: "{key}" is not a number')
    try:
        return float(number)
    except OverflowError:
        raise RegistryError(f'record: "{key}" is too large') from None


def _limit(found: dict[str, Any]) -> int:
    limit = found.get("limit", 0)
    if isinstance(limit, bool) or not isinstance(limit, int) or not 0 <= limit <= LIMIT_MAX:
        raise RegistryError(f'record: "limit" is not a whole number in 0..{LIMIT_MAX}')
    return limit
