"""How metadata and the status of a call are written as gRPC's headers. Pure."""

import re
from collections.abc import Iterable, Mapping
from urllib.parse import quote, unquote

from libevrpc.encoding.protobufs import ContentType
from libevrpc.errors import (
    ERROR_TEXT_BYTES_MAX,
    ORIGIN_CHARS_MAX,
    ORIGIN_FIELD,
    STATUS_ERRNO_BASE,
    RpcError,
    StatusCode,
    errno_of,
)
from libevrpc.protocols.engine import CONDITION_FIELDS
from libevrpc.protocols.http2.hpack import Field
from libevrpc.protocols.metadata import joined, values_of
from libevrpc.protocols.prpc.extensions import OWN_PREFIX

MEDIA_TYPES: Mapping[int, str] = {
    ContentType.PROTOBUF: "application/grpc",
    ContentType.JSON: "application/grpc+json",
    ContentType.MSGPACK: "application/grpc+msgpack",
}
CONTENT_TYPES = {name: kind for kind, name in MEDIA_TYPES.items()} | {"application/grpc+proto": 0}
ACCEPT_ENCODING = ("grpc-accept-encoding", "identity,deflate,gzip")
ACCEPT_ENCODING_OF_OTHERS = (ACCEPT_ENCODING[0], "identity, deflate, gzip")
"""The same, in the spelling with which our clients ignore our trailers; see `read_status`."""
ERRNO_HEADER = f"{OWN_PREFIX}errno"
"""A status alone does not show whether the method was executed; the number does."""
STATUS_HEADER = f"{OWN_PREFIX}status"
"""The status for our own clients, the same over all protocols; see `RpcError._grpc_code_`."""
NOT_SERVED_FIELD = (f"{OWN_PREFIX}no-service", "1")
"""The trailer that stands for `NOT_SERVED_MARK`."""

_KEY = re.compile(
    rf"{'|'.join(sorted(CONDITION_FIELDS))}|"
    rf"(?!{OWN_PREFIX}|grpc-internal-|(te|host|user-agent|content-(type|length)"
    r"|grpc-(status|message|message-type|timeout|(accept-)?encoding|previous-rpc-attempts)"
    r"|(proxy-)?connection|keep-alive|upgrade|transfer-encoding)$)[0-9a-z_.-]+"
)
"""Not the headers of gRPC itself, nor those that RFC 9113, 8.2.2 forbids. gRPC reserves all
names with `grpc-`, but its libraries pass the others on, such as those of grpc-gateway."""
USUAL = frozenset(
    (":method", ":scheme", ":path", ":authority", ":status", "te", "content-type", "user-agent")
) | {"grpc-timeout", "grpc-accept-encoding", "grpc-status", "grpc-message"}
"""Headers of most calls, which are known without `_KEY` not to be metadata."""
_NAME = re.compile(r"[0-9a-z_.-]+")
_BASE64 = re.compile(r"[A-Za-z0-9+/]*={0,2}")
_PRINTABLE = bytes(range(0x20, 0x7F)).decode()
_CODES = {str(int(code)): code for code in StatusCode}
_CODE_OF_HTTP = {
    "400": StatusCode.INTERNAL,
    "401": StatusCode.UNAUTHENTICATED,
    "403": StatusCode.PERMISSION_DENIED,
    "404": StatusCode.UNIMPLEMENTED,
    **dict.fromkeys(("429", "502", "503", "504"), StatusCode.UNAVAILABLE),
}
"""For the answers of proxies ("http-grpc-status-mapping")."""


def _is_base64(text: str) -> bool:
    """Return True for base64 with its whole padding or none."""
    rest = len(text) % 4
    return _BASE64.fullmatch(text) is not None and (not rest if "=" in text else rest != 1)


def read_metadata(fields: Iterable[Field]) -> dict[str, str]:
    """Return the headers that are the application's; base64 with its padding, and only if valid."""
    found: list[Field] = []
    for name, value in fields:
        if name in USUAL or not _KEY.fullmatch(name):
            continue
        if name.endswith("-bin"):  # a proxy may have joined several
            parts = filter(_is_base64, map(str.strip, value.split(",")))
            found += [(name, each + "=" * (-len(each) % 4)) for each in parts]
        else:
            found.append((name, value.strip(" \t")))
    fields_by_key = dict(found)
    return fields_by_key if len(fields_by_key) == len(found) else joined(found)


def invalid_keys(fields: Iterable[Field]) -> list[str]:
    """Return the keys that are left out because they or their base64 are invalid."""
    return [key for key, value in fields if not _is_valid(key.lower(), value)]


def _is_valid(name: str, value: str) -> bool:
    encoded = value.split(",") if name.endswith("-bin") else []
    return _NAME.fullmatch(name) is not None and all(_is_base64(each.strip()) for each in encoded)


def header_value(text: str) -> str:
    """Return a text as printable ASCII without outer spaces; all else is percent-encoded."""
    plain = text.isascii() and text.isprintable()
    return (text if plain else quote(text, _PRINTABLE, errors="replace")).strip(" ")


def write_metadata(fields: Mapping[str, str]) -> list[Field]:
    """Return metadata as headers, without the entries that gRPC cannot carry."""
    headers = []
    for key, value in fields.items():
        name = key.lower()
        given: object = value  # handlers may be written without type hints
        if not isinstance(given, str):
            raise TypeError(f"metadata {key!r} must be text, for -bin base64")
        for each in values_of(name, value) if _KEY.fullmatch(name) else ():
            if not name.endswith("-bin"):
                headers.append((name, header_value(each)))
            elif _is_base64(each.strip()):  # `base64.encodebytes` adds a line break
                headers.append((name, each.strip()))
    return headers


def _default_errno(code: StatusCode) -> int:
    """Return the number of a status that comes without one."""
    # The usual number of RESOURCE_EXHAUSTED would let the call be repeated.
    return STATUS_ERRNO_BASE + code if code is StatusCode.RESOURCE_EXHAUSTED else errno_of(code)


def write_status(error: RpcError) -> list[Field]:
    """Return the trailers of a failed call."""
    shown = error.text[:ERROR_TEXT_BYTES_MAX]  # grpcio takes 8 KiB of trailers
    while (
        len(text := quote(shown, _PRINTABLE.replace("%", ""), errors="replace"))
        > ERROR_TEXT_BYTES_MAX
    ):
        shown = shown[: len(shown) * 3 // 4]
    code = error._grpc_code_ or error.code
    trailers = [("grpc-status", str(int(code))), ("grpc-message", re.sub("^ | $", "%20", text))]
    # grpcio shows our own trailers as metadata, so they are sent only where they add something.
    if code is not error.code:
        trailers.append((STATUS_HEADER, str(int(error.code))))
    if error.errno != _default_errno(code):
        trailers.append((ERRNO_HEADER, str(error.errno)))
    if error.origin:
        trailers.append((ORIGIN_FIELD, quote(error.origin, errors="replace")[:ORIGIN_CHARS_MAX]))
    return trailers + write_metadata(error.details)


def read_status(headers: Mapping[str, str]) -> RpcError | None:
    """Return the error in the headers and trailers of a response; None: the call succeeded."""
    if "grpc-status" not in headers:
        status = headers.get(":status", "")
        text = f"the response has no grpc-status; its HTTP status is {status}"
        return RpcError(_CODE_OF_HTTP.get(status, StatusCode.UNKNOWN), text)
    code = _CODES.get(headers["grpc-status"], StatusCode.UNKNOWN)
    if code is StatusCode.OK:
        return None
    errno = _default_errno(code)
    # A gateway may pass our trailers on after it has executed its own call, which must then not
    # be repeated. So they count only with our spelling of grpc-accept-encoding. grpcio writes the
    # other one. grpc-js passes on what it has received, which our servers spell the other way.
    if headers.get(ACCEPT_ENCODING[0]) == ACCEPT_ENCODING[1]:
        if re.fullmatch("[1-9][0-9]{0,9}", headers.get(ERRNO_HEADER, "")):
            errno = int(headers[ERRNO_HEADER])
        code = _CODES.get(headers.get(STATUS_HEADER, "")) or code
    return RpcError(code, unquote(headers.get("grpc-message", "")), errno=errno)


def marks_not_served(headers: Mapping[str, str]) -> bool:
    """Return True if `NOT_SERVED_FIELD` comes from the peer itself; see `read_status`."""
    return NOT_SERVED_FIELD in headers.items() and ACCEPT_ENCODING in headers.items()
