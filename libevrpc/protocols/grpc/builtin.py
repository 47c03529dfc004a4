"""The answers of gRPC's health and reflection services.

See "health-checking" and "server-reflection" of grpc/grpc.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable
from functools import cache
from typing import Any

from google.protobuf import text_format
from google.protobuf.descriptor import FileDescriptor, ServiceDescriptor
from google.protobuf.descriptor_pb2 import FileDescriptorProto
from google.protobuf.descriptor_pool import DescriptorPool

from libevrpc.errors import RpcError, StatusCode
from libevrpc.gen import health_pb2
from libevrpc.gen.health_pb2 import HealthCheckRequest, HealthCheckResponse
from libevrpc.gen.reflection_pb2 import Answer, Query
from libevrpc.protocols.detection import AdapterContext

HEALTH = "grpc.health.v1.Health"
CHECK, WATCH = f"/{HEALTH}/Check", f"/{HEALTH}/Watch"
PATHS = {CHECK, WATCH} | {
    f"/grpc.reflection.{version}.ServerReflection/ServerReflectionInfo"
    for version in ("v1", "v1alpha")
}
REQUEST_BYTES_MAX = 4096
"""Longest request to these services. A request holds only a name, and is answered on the loop."""


def respond(context: AdapterContext, path: str, request: bytes) -> bytes:
    """Return the response to a message for one of `PATHS`.

    Raises:
        RpcError: the service to check is unknown.
        DecodeError: the message is not that of the method.
    """
    if path not in (CHECK, WATCH):
        return _reflect(context, Query.FromString(request)).SerializeToString()
    name = HealthCheckRequest.FromString(request).service
    status = "NOT_SERVING" if context.not_ready() else "SERVING"
    if name and name not in context.services():
        if path == CHECK:
            raise RpcError(StatusCode.NOT_FOUND, f"no service {name!r} here")
        status = "SERVICE_UNKNOWN"
    return HealthCheckResponse(status=status).SerializeToString()


@cache
def _health_service() -> ServiceDescriptor:
    """Describe the health service by its real name, so that grpcurl can call it."""
    text = str(FileDescriptorProto.FromString(health_pb2.DESCRIPTOR.serialized_pb))
    pool = DescriptorPool()
    renamed = text.replace("evrpc.health", "grpc.health.v1")
    pool.Add(text_format.Parse(renamed, FileDescriptorProto()))
    service: ServiceDescriptor = pool.FindServiceByName(HEALTH)
    return service


def _with_imports(roots: Iterable[FileDescriptor]) -> dict[str, FileDescriptor]:
    found, left = {}, list(roots)
    while left:
        if (file := left.pop()).name not in found:
            found[file.name] = file
            left += file.dependencies
    return found


def _reflect(context: AdapterContext, query: Query) -> Answer:
    offers = {HEALTH: _health_service(), **context.services()}.values()
    services = [each for each in offers if isinstance(each, ServiceDescriptor)]
    answer, kind = Answer(host=query.host, query=query), query.WhichOneof("kind")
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
    answer.error.code, answer.error.text = StatusCode.NOT_FOUND, "not in the files of the services"
    return answer
