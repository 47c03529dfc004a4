"""How a client calls methods in each protocol: names, codecs, and whether calls may be repeated.

PRPC is the native protocol, and the only one that carries attachments and heartbeats.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any, Protocol

from google.protobuf.descriptor import MethodDescriptor
from google.protobuf.message import DecodeError

from libevrpc.call.stream import UNARY, Streams
from libevrpc.config.settings import ClientSettings
from libevrpc.encoding.protobufs import ContentType, message_class, parse_text, parser_of
from libevrpc.errors import ConfigError, Errno, ProtocolError, RpcError, UsageError, with_article
from libevrpc.protocols.client_connection import ConnectionFactory
from libevrpc.protocols.prpc.codec import RequestEncoder
from libevrpc.protocols.prpc.connection import Connection
from libevrpc.protocols.prpc.extensions import INTERNAL_SERVICE
from libevrpc.registry.targets import Target

if TYPE_CHECKING:
    from libevrpc.protocols.tinyrpc.bodies import Body

__all__ = [
    "ClientProtocol",
    "MethodSpec",
    "object_method",
    "open_protocol",
    "protobuf_method",
    "split_method",
]

_NS = 1_000_000_000
_LABEL_BYTES_MAX = 1024
"""Longest ``Service.Method`` of TinyRPC."""


@dataclass(frozen=True, slots=True, eq=False)
class MethodSpec:
    """Describes how a client calls one method. Immutable, any thread.

    Attributes:
        service, method: the names that are sent.
        encoder: encodes PRPC requests.
        content_type: of request and reply.
        idempotent: executing the method twice does no harm.
        parse: decodes the bytes of a reply; raises RpcError 2002.
        lookup: the name that the registry is asked for.
        convert_reply: turns a reply of another content type, which brpc's handlers may choose, into
            bytes for `parse`; raises RpcError. None: replies always have `content_type`.
        make_frame: for mprpc and TinyRPC: makes a request of its number and its body;
            raises RpcError.
        make_grpc: for gRPC; also takes time-out, metadata and compression.
        streams: which sides send a stream.
        parse_message: decodes one response of a stream.
    """

    service: str
    method: str
    encoder: RequestEncoder
    content_type: int
    idempotent: bool
    parse: Callable[[Any], Any]
    lookup: str
    convert_reply: Callable[[bytes, int], bytes] | None = None
    make_frame: Callable[[int, Any], Any] | None = None
    make_grpc: Callable[[int, bytes, int, dict[str, str], int], Any] | None = None
    streams: Streams = UNARY
    parse_message: Callable[[bytes], Any] = bytes

    def streaming(self, streams: Streams) -> MethodSpec:
        """Return the spec with streams. Such a call is never repeated."""
        if streams == UNARY:
            return self
        parse = bytes if streams[1] else self.parse
        return replace(
            self, streams=streams, idempotent=False, parse=parse, parse_message=self.parse
        )

    @property
    def label(self) -> str:
        """Name for logs and error texts."""
        return f"{self.service}.{self.method}"


def split_method(name: Any) -> tuple[str, str]:
    """Split ``pkg.Service/Method`` or ``pkg.Service.Method``.

    Raises:
        UsageError: service or method is missing, or the name is not UTF-8 text.
    """
    if not isinstance(name, str):
        raise UsageError(f"method {name!r} is of type {type(name).__name__}: write it as text")
    try:
        name.encode()
    except UnicodeEncodeError:
        raise UsageError(f"method {name!r}: not UTF-8 text") from None
    separator = "/" if "/" in name else "."
    service, _, method = name.rpartition(separator)
    if not service or not method:
        raise UsageError(f"method {name!r}: write pkg.Service/Method or Service.Method")
    return service, method


def protobuf_method(descriptor: MethodDescriptor) -> MethodSpec:
    """Return the spec of a protobuf method."""
    service = descriptor.containing_service.full_name
    options = descriptor.GetOptions()
    from_string = parser_of(descriptor.output_type)
    name = descriptor.output_type.full_name

    def parse(body: bytes) -> Any:
        try:
            return from_string(body)
        except DecodeError as exc:
            text = f"reply is not {with_article(name)}: {exc}"
            raise RpcError.from_errno(Errno.BAD_RESPONSE, text) from None

    def convert_reply(body: bytes, content_type: int) -> bytes:
        message = parse_text(message_class(descriptor.output_type), body, content_type)
        return message.SerializeToString()

    return MethodSpec(
        service,
        descriptor.name,
        RequestEncoder(service, descriptor.name),
        ContentType.PROTOBUF,
        options.idempotency_level != options.IDEMPOTENCY_UNKNOWN,
        parse,
        service,
        convert_reply,
    ).streaming((descriptor.client_streaming, descriptor.server_streaming))


def object_method(name: str, content_type: int, result: Any = None) -> MethodSpec:
    """Return the spec of a plain object's method.

    Args:
        name: ``Service.Method``.
        content_type: of request and reply.
        result: type hint of the result; None: any value.

    Raises:
        UsageError: the name has no service or no method, or results cannot have that type.
    """
    from libevrpc.encoding.objects import decode_value

    service, method = split_method(name)

    def parse(body: bytes) -> Any:
        return decode_value(body, content_type)

    typed = parse if result is None else _typed(parse, f"{service}.{method}", result)
    encoder = RequestEncoder(service, method, content_type)
    return MethodSpec(service, method, encoder, content_type, False, typed, service)


def _typed(parse: Callable[[bytes], Any], label: str, hint: Any) -> Callable[[bytes], Any]:
    """Return a function that decodes a result and converts it to the type of a type hint."""
    from libevrpc.encoding.gob import schema_of
    from libevrpc.encoding.typed_values import to_type

    schema = schema_of(hint)

    def parse_typed(body: bytes) -> Any:
        try:
            return to_type(parse(body), schema)
        except ProtocolError as exc:
            raise RpcError.from_errno(Errno.BAD_RESPONSE, f"reply of {label}: {exc}") from None

    return parse_typed


class ClientProtocol(Protocol):
    """Makes the connections and method specs of one protocol. Immutable, any thread."""

    @property
    def connections(self) -> ConnectionFactory:
        """What makes the connections of a channel."""

    def protobuf_spec(self, descriptor: MethodDescriptor) -> MethodSpec:
        """Return the spec of a stub's method.

        Raises:
            UsageError: the protocol carries no protobuf messages.
        """

    def object_spec(self, name: str, content_type: int, result: Any) -> MethodSpec:
        """Return the spec of a plain object's method, ``Service.Method``.

        Raises:
            UsageError: the name has no service or no method, or the protocol has no plain objects.
        """

    def encode_arguments(
        self, positional: tuple[Any, ...], keywords: dict[str, Any], content_type: int
    ) -> Any:
        """Return the arguments of a plain object's method as the body of a request.

        Raises:
            RpcError: INVALID_ARGUMENT, the protocol cannot carry a value.
            UsageError: the protocol carries another number of arguments.
        """


def open_protocol(settings: ClientSettings, target: Target) -> ClientProtocol:
    """Return the protocol that ``wire`` names, and import its libraries."""
    name = settings.wire
    # in this layout ZooKeeper has a node, and so a list of servers, for each method
    per_method = target.scheme == "zk" and target.query.get("layout") == "mprpc"
    if name == "prpc":
        return _Prpc(per_method)
    if name == "grpc":
        return _Grpc(per_method)
    if name.startswith("mprpc"):
        return _Mprpc(name, per_method)
    return _TinyRpc(settings)


class _Prpc:
    """The native protocol.

    Args:
        per_method: the registry lists servers by method, not by service.
    """

    connections = Connection

    def __init__(self, per_method: bool) -> None:
        self._per_method = per_method

    def protobuf_spec(self, descriptor: MethodDescriptor) -> MethodSpec:
        return self._completed(protobuf_method(descriptor))

    def object_spec(self, name: str, content_type: int, result: Any) -> MethodSpec:
        return self._completed(object_method(name, content_type, result))

    def _completed(self, spec: MethodSpec) -> MethodSpec:
        if not self._per_method or spec.service == INTERNAL_SERVICE:  # every server offers that
            return spec
        return replace(spec, lookup=f"{spec.service}/{spec.method}")

    @cached_property
    def encode_arguments(self) -> Callable[[tuple[Any, ...], dict[str, Any], int], bytes]:
        """The encoder. JSON and msgpack are imported at the first call of a plain object."""
        from libevrpc.encoding.objects import encode_arguments

        return encode_arguments


class _Grpc(_Prpc):
    """gRPC: the same bodies, over HTTP/2."""

    def __init__(self, per_method: bool) -> None:
        super().__init__(per_method)
        try:
            from libevrpc.protocols.grpc.connection import GrpcConnection, GrpcRequest
        except ImportError:
            raise ConfigError("wire = grpc needs h2: pip install 'libevrpc[grpc]'") from None
        self.connections, self._request = GrpcConnection, GrpcRequest

    def _completed(self, spec: MethodSpec) -> MethodSpec:
        make = partial(self._request, f"{spec.service}/{spec.method}", spec.content_type)
        return replace(super()._completed(spec), make_grpc=make)


class _Mprpc:
    """mprpc: protobuf messages only, a connection for each call."""

    def __init__(self, name: str, per_method: bool) -> None:
        from libevrpc.protocols.mprpc.connection import PrefixedConnections, ShortConnections

        self._name = name
        self._per_method = per_method
        self.connections: ConnectionFactory = (
            PrefixedConnections if name == "mprpc-be" else ShortConnections
        )

    def protobuf_spec(self, descriptor: MethodDescriptor) -> MethodSpec:
        from libevrpc.protocols.mprpc.codec import encode_request

        spec = protobuf_method(descriptor)
        service, method = descriptor.containing_service.name, descriptor.name
        big = self._name == "mprpc-be"

        def make_frame(_: int, body: bytes) -> bytes:
            return encode_request(service, method, body, "big" if big else "little")

        lookup = f"{service}/{method}" if self._per_method else spec.service
        return replace(spec, lookup=lookup, make_frame=make_frame)

    def object_spec(self, name: str, content_type: int, result: Any) -> MethodSpec:
        split_method(name)
        raise UsageError(
            f"wire = {self._name} carries protobuf messages only: call {name} by a stub,"
            " client.stub(...)"
        )

    def encode_arguments(
        self, positional: tuple[Any, ...], keywords: dict[str, Any], content_type: int
    ) -> Any:
        raise AssertionError("object_spec has raised before")


class _TinyRpc:
    """TinyRPC and gee-rpc: plain objects, whose methods take exactly one argument."""

    def __init__(self, settings: ClientSettings) -> None:
        from libevrpc.protocols.tinyrpc.bodies import open_codec
        from libevrpc.protocols.tinyrpc.codec import Option
        from libevrpc.protocols.tinyrpc.connection import StreamConnectionFactory

        dialect, _, http = settings.wire.partition("-")
        option = Option(
            f"application/{settings.codec}",
            round(settings.connect_timeout_s * _NS),
            round(settings.handle_timeout_s * _NS),
        )
        self._name = settings.wire
        self._writer = open_codec(option.codec)[1]
        self.connections: ConnectionFactory = StreamConnectionFactory(
            "tinyrpc" if dialect == "tinyrpc" else "geerpc", bool(http), option
        )

    def protobuf_spec(self, descriptor: MethodDescriptor) -> MethodSpec:
        raise UsageError(
            f"wire = {self._name} carries plain objects only: client.call("
            f'"{descriptor.containing_service.name}.{descriptor.name}", argument, result=type)'
        )

    def object_spec(self, name: str, content_type: int, result: Any) -> MethodSpec:
        from libevrpc.protocols.tinyrpc.connection import StreamRequest

        spec = object_method(name, content_type)
        label = spec.label
        if len(label.encode()) > _LABEL_BYTES_MAX:
            raise UsageError(f"method {name[:60]!r}...: over {_LABEL_BYTES_MAX} bytes")

        def parse(body: Body) -> Any:
            try:
                return body.decode(result)
            except ProtocolError as exc:
                text = f"reply of {label}: {exc}"
                raise RpcError.from_errno(Errno.BAD_RESPONSE, text) from None

        def make_frame(call_id: int, body: Any) -> StreamRequest:
            return StreamRequest(label, call_id, body)

        return replace(spec, parse=parse, make_frame=make_frame)

    def encode_arguments(
        self, positional: tuple[Any, ...], keywords: dict[str, Any], content_type: int
    ) -> Any:
        if keywords or len(positional) != 1:
            raise UsageError(
                f"wire = {self._name}: a method takes exactly one argument, without a name, such"
                f" as a dataclass; here are {len(positional)} and {len(keywords)} with names"
            )
        try:
            return self._writer.body(positional[0])
        except ProtocolError as exc:
            raise RpcError.from_errno(Errno.BAD_REQUEST, f"argument: {exc}") from None
