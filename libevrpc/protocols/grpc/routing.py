"""Read the headers of a gRPC call, check its token, and decide who answers it."""

from collections.abc import Mapping
from functools import lru_cache
from urllib.parse import unquote

from libevrpc.encoding.protobufs import ContentType
from libevrpc.errors import Errno, RpcError, StatusCode
from libevrpc.observe.lost_metadata import warn_of_lost_metadata
from libevrpc.protocols.detection import AdapterContext
from libevrpc.protocols.engine import ANY_METHOD, NOT_FOUND, Callee, MissingMethod, ServerEngine
from libevrpc.protocols.events import UNARY, Head, Rejected, Request
from libevrpc.protocols.grpc import builtin
from libevrpc.protocols.grpc.headers import CONTENT_TYPES, USUAL, invalid_keys, read_metadata
from libevrpc.protocols.grpc.incoming import RESPONSE_HEADS, IncomingCall, response_head
from libevrpc.protocols.http.call_mapping import bearer_of, compression_of, grpc_timeout_ms_of
from libevrpc.protocols.http2.hpack import Field
from libevrpc.protocols.prpc.codec import ONEWAY_ACK_FIELD, ONEWAY_FIELD
from libevrpc.protocols.prpc.extensions import INTERNAL_SERVICE

_NO_TOKEN = MissingMethod(Errno.UNAUTHENTICATED, "the token is not one of this server's")
_CACHED_PATHS_MAX = 1024
_CACHED_PATH_BYTES_MAX = 512


def is_grpc(headers: Mapping[str, str]) -> bool:
    """Return False for a request of plain HTTP."""
    if headers.get("content-type") in CONTENT_TYPES:
        return True
    return _media_type(headers).startswith("application/grpc")


def _media_type(headers: Mapping[str, str]) -> str:
    return headers.get("content-type", "").partition(";")[0].strip().lower()


def _head_of(path: str, content_type: int) -> Head:
    service, _, method = unquote(path.removeprefix("/")).rpartition("/")
    return Head(service, method, content_type)


_cached_head_of = lru_cache(_CACHED_PATHS_MAX)(_head_of)


def new_request(engine: ServerEngine, call: IncomingCall, content_type: int = 0) -> Request:
    """Return a request with the method and the token of a call, whose headers may be invalid."""
    path = call.headers.get(":path", "")
    head_of = _cached_head_of if len(path) <= _CACHED_PATH_BYTES_MAX else _head_of
    request = Request(engine, head_of(path, content_type), call.key)
    request.state = call
    if "authorization" in call.headers:
        request.token = bearer_of(call.headers) or None
    return request


def read_request(
    engine: ServerEngine, context: AdapterContext, call: IncomingCall, overlong: RpcError | None
) -> Request | RpcError:
    """Return the request that a call's headers describe, or what is wrong with them.

    `overlong` is the error of a header block that is too long.
    """
    headers = call.headers
    content_type = CONTENT_TYPES.get(headers.get("content-type", ""))
    if content_type is None:
        media_type = _media_type(headers)
        is_opaque = context.takes_any_grpc_subtype and media_type.startswith("application/grpc+")
        content_type = CONTENT_TYPES.get(media_type, ContentType.PROTOBUF if is_opaque else None)
    if content_type is None or headers[":method"] != "POST":
        call.head = response_head(0, "415" if content_type is None else "405")
        return RpcError(StatusCode.INTERNAL, "gRPC takes a POST of application/grpc")
    call.head = RESPONSE_HEADS[content_type]
    if overlong is not None:
        return overlong
    if "grpc-encoding" in headers:
        encoding = compression_of(headers["grpc-encoding"])
        if encoding is None:
            return RpcError(StatusCode.UNIMPLEMENTED, "grpc-encoding must be gzip or deflate")
        call.encoding = encoding
    timeout_ms = grpc_timeout_ms_of(headers)
    if timeout_ms is None:
        return RpcError(StatusCode.INTERNAL, "grpc-timeout must be like 1500m")
    request = new_request(engine, call, content_type)
    request.timeout_ms = timeout_ms
    if ONEWAY_FIELD in headers:
        request.oneway = True
        request.needs_ack = ONEWAY_ACK_FIELD in headers
    return request


def route(
    context: AdapterContext, call: IncomingCall, request: Request, fields: list[Field]
) -> Rejected | RpcError | None:
    """Prepare a call for its method or a built-in service, or return its refusal.

    The engine answers an `RpcError` itself. It passes `Rejected` on to the server, which answers at
    once and names a missing token before any other reason.
    """
    path = call.headers[":path"]
    entry = context.find_method(*request.head.name)
    token_fits = context.token_fits(request.token or b"")
    if isinstance(entry, MissingMethod):
        is_probe = path == builtin.CHECK  # Kubernetes' probes cannot send a token.
        if context.has_grpc_builtins and (is_probe or (token_fits and path in builtin.PATHS)):
            call.builtin = path
            call.message_bytes_max = builtin.REQUEST_BYTES_MAX
            call.receives_many = path not in (builtin.CHECK, builtin.WATCH)
            return None
        return Rejected(request, entry.error())
    if not (token_fits or entry.admits_certificates):
        return Rejected(request, _NO_TOKEN.error())
    if not context.names_methods and entry.service == INTERNAL_SERVICE:
        return RpcError.from_errno(Errno.NO_METHOD, NOT_FOUND)
    if exact := path_instead(path, entry, request.head.name):
        text = f"over gRPC, the path of this method is exactly {exact}"
        return RpcError.from_errno(Errno.NO_METHOD, text if context.names_methods else NOT_FOUND)
    call.message_bytes_max = context.limits.body_bytes_max
    if context.grpc_request_bytes_max < call.message_bytes_max:
        call.message_bytes_max = context.grpc_request_bytes_max
    is_protobuf = entry.shape is None
    if not is_protobuf and "+" not in _media_type(call.headers):
        # grpcio cannot name its format. The response keeps the request's content type.
        request.head = Head(*request.head.name, ContentType.JSON)
    elif not is_protobuf:
        call.is_msgpack = request.head.content_type == ContentType.MSGPACK
    if not USUAL.issuperset(call.headers):
        request.user_fields = _metadata_for_handler(context, fields)
    if entry.streams != UNARY:
        request.streams = entry.streams
        request.stream_id = call.key
        call.streams = True
        call.receives_many = entry.streams.requests
    return None


def _metadata_for_handler(context: AdapterContext, fields: list[Field]) -> dict[str, str]:
    fields = [field for field in fields if field[0] not in USUAL]
    metadata = read_metadata(fields)
    if binary := [(name, value) for name, value in fields if name.endswith("-bin")]:
        warn_of_lost_metadata("grpc", invalid_keys(binary))
    requires_token = not context.token_fits(b"")
    if requires_token:  # Handlers may log their metadata, or pass it on.
        metadata.pop("authorization", None)
    return metadata


def path_instead(path: str, entry: Callee, name: tuple[str, str]) -> str:
    """Return the one path of a protobuf method if `path` is another spelling; else nothing.

    Proxies of gRPC match their deny rules against the path, so another spelling would pass them.
    """
    service, method = name if entry.method == ANY_METHOD else (entry.service, entry.method)
    exact = f"/{service}/{method}"
    return exact if entry.shape is None and path != exact else ""
