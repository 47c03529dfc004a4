"""The answers of gRPC's health and reflection services.

See "health-checking" and "server-reflection" of grpc/grpc.
"""

import contextlib
from collections.abc import Callable, Iterable, Mapping
from functools import cache
from typing import Any, Protocol

from google.protobuf import text_format
from google.protobuf.descriptor import FileDescriptor, ServiceDescriptor
from google.protobuf.descriptor_pb2 import FileDescriptorProto
from google.protobuf.descriptor_pool import DescriptorPool

from libevrpc.encoding.compress import decompress
from libevrpc.encoding.protobufs import DECODE_ERRORS
from libevrpc.errors import RpcError, StatusCode
from libevrpc.gen import health_pb2
from libevrpc.gen.health_pb2 import HealthCheckRequest, HealthCheckResponse
from libevrpc.gen.reflection_pb2 import Answer, Query
from libevrpc.protocols.detection import AdapterContext
from libevrpc.protocols.engine import STREAM_UNSENT_BYTES
from libevrpc.protocols.events import Event, Later
from libevrpc.protocols.grpc.messages import Compressed, exhausted

HEALTH = "grpc.health.v1.Health"
CHECK, WATCH = f"/{HEALTH}/Check", f"/{HEALTH}/Watch"
PATHS = {CHECK, WATCH} | {
    f"/grpc.reflection.{version}.ServerReflection/ServerReflectionInfo"
    for version in ("v1", "v1alpha")
}
REQUEST_BYTES_MAX = 4096
"""Longest request to these services. A request holds only a name, and is answered on the loop."""
WATCH_EVERY_S = 0.5
"""How often the health of watched services is compared with what was sent."""
QUERIES_AT_ONCE_MAX = 1024
"""Most reflection queries in a turn of the loop. A frame can hold 50,000, which would block it."""


class Carrier(Protocol):
    """The engine of the connection; see `GrpcServer`."""

    def report(self, event: Event) -> None:
        """Add an event."""

    def has_room_for(self, stream_id: int, size: int, own_bytes: int) -> bool:
        """Return whether a response may wait; up to `own_bytes` a stream always may."""

    def send_message(self, stream_id: int, data: bytes) -> None:
        """Send a response."""

    def end_call(self, stream_id: int, error: RpcError | None) -> None:
        """Send the status."""


class Builtins:
    """Answers the calls of one connection to these services, within the steps of its engine.

    As ordinary methods they would pass the program's interceptors and access rules, which a probe
    of Kubernetes cannot satisfy.

    Attributes:
        names_with: see `ServerEngine.set_identities`.
    """

    def __init__(self, context: AdapterContext, carrier: Carrier) -> None:
        self._context = context
        self._carrier = carrier
        self.names_with: Callable[[bytes | None], tuple[str, ...]] = lambda _: ()
        self._watches: dict[int, tuple[bytes | None, bytes, bytes]] = {}  # see `answer`
        self._checks_health = False
        self._queries = 0

    def answer(
        self,
        stream_id: int,
        path: str,
        token: bytes | None,
        message: bytes,
        last: bytes | None = None,
    ) -> None:
        """Answer a message for one of `PATHS`, unless the answer is the `last` one again."""
        try:
            response = self._response(stream_id, path, token, message)
        except (RpcError, *DECODE_ERRORS) as exc:
            broken = RpcError(StatusCode.INTERNAL, "the request cannot be decoded")
            self._carrier.end_call(stream_id, exc if isinstance(exc, RpcError) else broken)
            return
        if response != last:
            self._carrier.send_message(stream_id, response)
        if path == CHECK:
            self._carrier.end_call(stream_id, None)
        elif path == WATCH:
            self._watches[stream_id] = token, message, response
            if not self._checks_health:
                self._checks_health = True
                self._carrier.report(Later(WATCH_EVERY_S, self._check_health))

    def _response(self, stream_id: int, path: str, token: bytes | None, message: bytes) -> bytes:
        if path != CHECK and not self._context.token_fits(token or b""):
            raise RpcError(StatusCode.UNAUTHENTICATED, "the token has been removed")
        if path not in (CHECK, WATCH):
            if not self._queries:
                self._carrier.report(Later(0.0, self._end_turn))
            self._queries += 1
            if self._queries > QUERIES_AT_ONCE_MAX:
                raise exhausted(f"more than {QUERIES_AT_ONCE_MAX} queries at once")
        if isinstance(message, Compressed):
            message = decompress(message.encoding, message, REQUEST_BYTES_MAX)
        response = respond(self._context, path, message, self.names_with(token))
        if not self._carrier.has_room_for(stream_id, len(response), STREAM_UNSENT_BYTES):
            raise exhausted("too many responses wait (unsent_bytes_max)")
        return response

    def _end_turn(self) -> None:
        self._queries = 0

    def _check_health(self) -> None:
        self._checks_health = False
        self._update_watches()

    def _update_watches(self) -> None:
        for stream_id, watch in list(self._watches.items()):
            self.answer(stream_id, WATCH, *watch)

    def forget(self, stream_id: int | None) -> None:
        """Send nothing more on a stream that has ended; None: on any."""
        if stream_id is None:
            self._watches.clear()
        else:
            self._watches.pop(stream_id, None)

    def end_watches(self) -> None:
        """Send the present health, then end the watches: they would keep the connection open."""
        self._update_watches()
        for stream_id in list(self._watches):
            error = RpcError(StatusCode.UNAVAILABLE, "the connection is closing")
            self._carrier.end_call(stream_id, error)


def respond(
    context: AdapterContext, path: str, request: bytes, names: tuple[str, ...] = ()
) -> bytes:
    """Return the response to a message for one of `PATHS`, from a caller with these identities.

    Raises:
        RpcError: the service to check is unknown.
        DecodeError: the message is not that of the method.
    """
    if path not in (CHECK, WATCH):
        return _reflect(context.services_for(names), Query.FromString(request)).SerializeToString()
    name = HealthCheckRequest.FromString(request).service
    status = "NOT_SERVING" if context.not_ready() else "SERVING"
    if name and name not in context.services():
        if path == CHECK:
            raise RpcError(StatusCode.NOT_FOUND, f"no service {name!r} here")
        status = "SERVICE_UNKNOWN"
    return HealthCheckResponse(status=status).SerializeToString()


@cache
def health_service() -> ServiceDescriptor:
    """Describe the health service by its real name, so that grpcurl can call it."""
    text = str(FileDescriptorProto.FromString(health_pb2.DESCRIPTOR.serialized_pb))
    pool = DescriptorPool()
    renamed = text.replace("evrpc.health", "grpc.health.v1")
    pool.Add(text_format.Parse(renamed, FileDescriptorProto()))
    service: ServiceDescriptor = pool.FindServiceByName(HEALTH)
    return service


def _with_imports(roots: Iterable[FileDescriptor]) -> dict[str, FileDescriptor]:
    found = {}
    left = list(roots)
    while left:
        if (file := left.pop()).name not in found:
            found[file.name] = file
            left += file.dependencies
    return found


def _reflect(shown: Mapping[str, object], query: Query) -> Answer:
    offers = {HEALTH: health_service(), **shown}.values()
    services = [each for each in offers if isinstance(each, ServiceDescriptor)]
    answer = Answer(host=query.host, query=query)
    kind = query.WhichOneof("kind")
    if kind == "services":
        answer.services.each.extend(Answer.Service(name=each.full_name) for each in services)
        return answer
    files = _with_imports(each.file for each in services)  # the program's other files stay private
    methods = {method.full_name: each.full_name for each in services for method in each.methods}
    pools: set[Any] = {file.pool for file in files.values()}
    for pool in pools:
        with contextlib.suppress(KeyError):
            name = query.file
            if kind == "symbol":
                name = pool.FindFileContainingSymbol(methods.get(query.symbol, query.symbol)).name
            elif kind == "extension":
                extended = pool.FindMessageTypeByName(query.extension.type)
                name = pool.FindExtensionByNumber(extended, query.extension.number).file.name
            elif kind == "extensions_of":
                found = pool.FindAllExtensions(pool.FindMessageTypeByName(query.extensions_of))
                answer.extensions.type = query.extensions_of
                answer.extensions.numbers.extend(e.number for e in found if e.file.name in files)
                return answer
            needed = _with_imports([files[name]]).values()
            answer.files.protos.extend(file.serialized_pb for file in needed)
            return answer
    answer.error.code = StatusCode.NOT_FOUND
    answer.error.text = "not in the files of the services"
    return answer
