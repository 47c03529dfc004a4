"""The JSON record of a server, the same in every registry that uses our own layout.

``{"v":1,"address":"10.0.0.7:9998","services":["echo.EchoService"],"weight":1.0,"tags":["red"],
"limit":0}``. Unknown keys are ignored; a known key with a wrong value makes the record invalid.
"""

import json
from collections.abc import Sequence
from dataclasses import replace
from typing import Annotated

import msgspec

from libevrpc.errors import ConfigError
from libevrpc.net.addresses import LIMIT_MAX, TRANSPORTS, Endpoint, parse_endpoint
from libevrpc.registry.announcement import Announcement
from libevrpc.registry.session import RegistryError

VERSION = 1
RECORD_BYTES_MAX = 256 << 10
"""Longest record of one server."""


class _Record(msgspec.Struct):
    address: str
    services: tuple[str, ...] = ()
    weight: float = 1.0
    tags: tuple[str, ...] = ()
    limit: Annotated[int, msgspec.Meta(ge=0, le=LIMIT_MAX)] = 0


class _CachedRecord(_Record):
    transport: str = ""


class _CachedList(msgspec.Struct):
    servers: list[object]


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
    endpoints = []
    for found in _validated(_parse_object(encoded), _CachedList).servers:
        record = _validated(found, _CachedRecord)
        if record.transport not in ("", *TRANSPORTS):
            raise RegistryError(f'record: "transport" is not one of {", ".join(TRANSPORTS)}')
        endpoints.append(replace(endpoint_of(_announcement(record)), transport=record.transport))
    return tuple(endpoints)


def _parse_object(encoded: bytes) -> dict[str, object]:
    """Parse a JSON object of our version.

    Unlike msgspec's parser, `json` accepts a byte order mark, and NaN under an unknown key.
    """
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


def announcement_of(found: object) -> Announcement:
    """Return the announcement in a parsed record.

    Raises:
        RegistryError: the record is invalid.
    """
    return _announcement(_validated(found, _Record))


def _validated[Parsed](found: object, kind: type[Parsed]) -> Parsed:
    if isinstance(found, dict):
        # msgspec 0.23 raises UnicodeEncodeError for an unknown key with half a surrogate pair.
        found = {key: value for key, value in found.items() if key.isascii()}
    try:
        return msgspec.convert(found, kind)
    except msgspec.ValidationError as exc:
        raise RegistryError(f"record: {exc}") from None
    except UnicodeEncodeError:  # msgspec encodes a string before it refuses its type.
        raise RegistryError("record: a value contains half a surrogate pair") from None


def _announcement(record: _Record) -> Announcement:
    for key, strings in (("services", record.services), ("tags", record.tags)):
        try:
            "".join(strings).encode()
        except UnicodeEncodeError:
            raise RegistryError(f'record: "{key}" contains half a surrogate pair') from None
    announcement = Announcement(
        record.address.strip(), record.services, record.weight, record.tags, record.limit
    )
    return replace(announcement, address=endpoint_of(announcement).address)
