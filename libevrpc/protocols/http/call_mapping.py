"""How a call is expressed in HTTP: content type, deadline, metadata, and the status of errors."""

import re
from binascii import a2b_base64
from collections.abc import Mapping
from typing import Any, Final

from libevrpc.encoding.compress import CompressType
from libevrpc.encoding.protobufs import ContentType
from libevrpc.errors import Errno, RpcError, StatusCode
from libevrpc.protocols.http.memo import Memo
from libevrpc.protocols.prpc.extensions import OWN_PREFIX

TIMEOUT_HEADER: Final = "x-timeout-ms"
ERROR_HEADER: Final = "X-Bd-Error-Code"
"""Has an error's number. brpc's servers send it, its clients read it if use_http_error_code is set
(http_rpc_protocol.cpp)."""
META_PREFIX: Final = "x-meta-"
"""A header with this prefix is metadata: the rest of its name, in lower case, is the key."""

W3C_HEADERS = frozenset({"traceparent", "tracestate", "baggage"})
"""The context of a trace is metadata too."""
_CONTENT_TYPES: Mapping[str, int] = {
    "application/json": ContentType.JSON,
    "application/proto": ContentType.PROTOBUF,
    "application/protobuf": ContentType.PROTOBUF,
    "application/x-protobuf": ContentType.PROTOBUF,
    "application/msgpack": ContentType.MSGPACK,
    "application/x-msgpack": ContentType.MSGPACK,
}
_MEDIA_TYPES: Mapping[int, str] = {
    ContentType.JSON: "application/json",
    ContentType.PROTOBUF: "application/x-protobuf",
    ContentType.MSGPACK: "application/msgpack",
}
_GRPC_UNITS_MS: Mapping[str, float] = {
    "H": 3_600_000.0,
    "M": 60_000.0,
    "S": 1000.0,
    "m": 1.0,
    "u": 1e-3,
    "n": 1e-6,
}
_GRPC_TIMEOUT = re.compile(r"([0-9]{1,8})([HMSmun])", re.ASCII)
_TIMEOUT_DIGITS_MAX = 9

_STATUS_OF_ERRNO: Mapping[int, int] = {
    Errno.NO_SERVICE: 404,
    Errno.NO_METHOD: 404,
    Errno.STOPPING: 503,
    Errno.OVERCROWDED: 503,
}
_STATUS_OF_CODE: Mapping[StatusCode, int] = {
    StatusCode.CANCELLED: 499,
    StatusCode.INVALID_ARGUMENT: 400,
    StatusCode.DEADLINE_EXCEEDED: 504,
    StatusCode.NOT_FOUND: 404,
    StatusCode.ALREADY_EXISTS: 409,
    StatusCode.PERMISSION_DENIED: 403,
    StatusCode.RESOURCE_EXHAUSTED: 429,
    StatusCode.FAILED_PRECONDITION: 400,
    StatusCode.ABORTED: 409,
    StatusCode.OUT_OF_RANGE: 400,
    StatusCode.UNIMPLEMENTED: 501,
    StatusCode.UNAVAILABLE: 503,
    StatusCode.UNAUTHENTICATED: 401,
}


def content_type_of(header: str | None) -> int | None:
    """Return the content type of a body; None: it is unknown, or not given.

    A body without a type is not taken for JSON: a page of another site can make a browser send
    such a request, but none with `application/json`. A `charset` has no effect (RFC 8259, 11).
    """
    if header is None:
        return None
    return _CONTENT_TYPES.get(header.partition(";")[0].strip().lower())


def json_type_of(headers: Mapping[str, str], names: str) -> int:
    """Return the content type for the JSON of a protobuf message in a reply.

    JSON has the field names of the .proto, PROTO_JSON lowerCamelCase. brpc's clients expect the
    former in `application/json`, and would miss each field of two words; they are recognized by
    their `User-Agent`.

    Args:
        headers: of the request.
        names: the setting `json_names`: auto, proto or camel.
    """
    if names == "auto":
        names = "proto" if is_from_brpc(headers) else "camel"
    return ContentType.JSON if names == "proto" else ContentType.PROTO_JSON


def is_from_brpc(headers: Mapping[str, str]) -> bool:
    """Return True for a request of brpc's C++ clients."""
    return headers.get("user-agent", "").startswith("brpc/")


def media_type_of(content_type: int) -> str:
    """Return the media type of a content type."""
    return _MEDIA_TYPES[content_type]


def compression_of(header: str | None) -> int | None:
    """Return how a body is compressed; None: in an unknown way."""
    match (header or "identity").strip().lower():
        case "identity":
            return CompressType.NONE
        case "gzip" | "x-gzip":
            return CompressType.GZIP
        case "deflate":
            return CompressType.ZLIB
        case _:
            return None


def log_id_of(headers: Mapping[str, str]) -> int:
    """Return the caller's log id, as brpc's clients send it; 0: there is none.

    They write it as an unsigned number, where PRPC has an int64.
    """
    text = headers.get("log-id", "")
    number = int(text) if text.isascii() and text.isdecimal() and len(text) <= 20 else 0
    if number < 1 << 63:
        return number
    return number - (1 << 64) if number < 1 << 64 else 0


def timeout_ms_of(headers: Mapping[str, str]) -> int | None:
    """Return how long the caller waits; 0: it is not given; None: the header is wrong."""
    text = headers.get(TIMEOUT_HEADER)
    if text is not None:
        fit = text.isascii() and text.isdecimal() and len(text) <= _TIMEOUT_DIGITS_MAX
        return int(text) if fit and int(text) else None
    return grpc_timeout_ms_of(headers)


def grpc_timeout_ms_of(headers: Mapping[str, str]) -> int | None:
    """Do `timeout_ms_of` for gRPC, where any other header is the application's metadata."""
    text = headers.get("grpc-timeout")
    if text is None:
        return 0
    found = _GRPC_TIMEOUT.fullmatch(text)
    return None if found is None else max(1, int(int(found[1]) * _GRPC_UNITS_MS[found[2]]))


def metadata_of(headers: Mapping[str, str]) -> dict[str, str] | None:
    """Return a call's metadata; None where there is none."""
    keys = _METADATA_KEYS[tuple(headers)]
    return {key: headers[name] for name, key in keys} if keys else None


def _metadata_keys(names: tuple[str, ...]) -> tuple[tuple[str, str], ...]:
    """Return those of these headers that are metadata, each with its key."""
    found = [
        (name, name.removeprefix(META_PREFIX))
        for name in names
        # A key has one spelling, or a caller could supply the header that a proxy has removed.
        if name in W3C_HEADERS
        or (name.startswith(META_PREFIX) and name[len(META_PREFIX) :] not in ("", *W3C_HEADERS))
    ]
    return tuple((name, key) for name, key in found if not key.startswith(OWN_PREFIX))


_METADATA_KEYS = Memo(_metadata_keys)


def check_metadata(metadata: Mapping[str, str], headers: Mapping[str, str]) -> None:
    """Raise RpcError if metadata contradicts the header that would supply it over gRPC.

    A proxy may have set that header, such as to the caller's name.
    """
    for key, value in metadata.items():
        if key in headers and headers[key] != value:
            text = f"the headers {key} and {META_PREFIX}{key} differ; send only one of them"
            raise RpcError.from_errno(Errno.BAD_REQUEST, text)


def bearer_of(headers: Mapping[str, str]) -> bytes | None:
    """Return the token of a request, None if it has none."""
    scheme, _, token = headers.get("authorization", "").partition(" ")
    return token.strip().encode() if scheme.lower() == "bearer" else None


def password_of(headers: Mapping[str, str]) -> bytes | None:
    """Return the password that a browser has asked for (RFC 7617), None if there is none."""
    scheme, _, encoded = headers.get("authorization", "").partition(" ")
    try:
        return a2b_base64(encoded).partition(b":")[2] if scheme.lower() == "basic" else None
    except ValueError:
        return None


def status_of_error(errno: int, code: StatusCode) -> int:
    """Return the HTTP status of an error."""
    status = _STATUS_OF_ERRNO.get(errno)
    return _STATUS_OF_CODE.get(code, 500) if status is None else status


def error_body(
    errno: int, code: StatusCode, text: str, details: Mapping[str, str], origin: str = ""
) -> Any:
    """Return an error as a value for JSON."""
    error: dict[str, Any] = {"code": code.name, "errno": int(errno), "text": text}
    shown = {key: value for key, value in details.items() if key != "grpc-status"}
    if shown:
        error["details"] = shown
    if origin:
        error["origin"] = origin
    return {"error": error}
