"""Descriptions of services and methods: from the server itself, or from a .proto file."""

from collections.abc import Collection, Iterable, Sequence
from pathlib import Path

from google.protobuf.descriptor import MethodDescriptor, ServiceDescriptor
from google.protobuf.descriptor_pb2 import FileDescriptorProto
from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.message import DecodeError

from libevrpc import RpcClient
from libevrpc.client.method import split_method
from libevrpc.errors import Errno, RpcError, StatusCode, UsageError
from libevrpc.gen import internal_pb2
from libevrpc.registry.targets import Target

_INTERNAL = internal_pb2.DESCRIPTOR.services_by_name["Internal"]


def describe(
    client: RpcClient, service: str = "", *, with_interfaces: bool = False
) -> internal_pb2.DescribeResponse:
    """Return the server's description of one service, or of all.

    Args:
        client: of the server.
        service: full or short name; empty: all.
        with_interfaces: also ask for what `breaking` compares, which the server must compute.

    Raises:
        RpcError: the server did not answer, has no such service, or does not describe any.
    """
    request = internal_pb2.DescribeRequest(service=service, with_interfaces=with_interfaces)
    internal = client.stub(_INTERNAL)
    try:
        response: internal_pb2.DescribeResponse = internal.Describe(request, idempotent=True)
    except RpcError as exc:
        # Without endpoints the error is a registry's: it has no server for the service.
        if exc.errno not in (Errno.NO_SERVICE, Errno.NO_METHOD) or not client.endpoints():
            raise
        if service:
            describe(client)  # raises the error below if the server describes nothing at all
            raise
        text = "the server does not describe its services; pass --proto FILE"
        raise RpcError.from_errno(exc.errno, text) from None
    return response


def describe_for_call(
    client: RpcClient, service: str, method: str
) -> internal_pb2.DescribeResponse:
    """Return a description of the service, from a server that has the method if there is one.

    During a rolling deploy only some servers have a new method or service. Raises as `describe`.
    """

    def has_method(answer: internal_pb2.DescribeResponse) -> bool:
        return any(each.name == method for found in answer.services for each in found.methods)

    def ask_all_servers() -> internal_pb2.DescribeResponse | None:
        request = internal_pb2.DescribeRequest(service=service)
        answers = client.stub(_INTERNAL).Describe.broadcast(request, mode="all")
        described = [each for each in answers.values() if not isinstance(each, RpcError)]
        return max(described, key=has_method, default=None)

    try:
        first = describe(client, service)
    except RpcError as exc:
        # Without endpoints the error is a registry's, and a broadcast would wait for servers.
        if exc.errno == Errno.NO_SERVICE and client.endpoints() and (found := ask_all_servers()):
            return found
        raise
    return first if has_method(first) else ask_all_servers() or first


def described_service(response: internal_pb2.DescribeResponse) -> ServiceDescriptor:
    """Return the descriptor of the only service in a server's description.

    Raises:
        RpcError: 2002, the description is damaged or incomplete.
    """
    name = response.services[0].name
    try:
        return pool_of(response.files).FindServiceByName(name)
    except KeyError:
        text = f"the server's description of {name} lacks its file"
        raise RpcError.from_errno(Errno.BAD_RESPONSE, text) from None


def compiled_service(proto: str, method: str, roots: Collection[Path] = ()) -> ServiceDescriptor:
    """Compile the file `proto` and return the service that `method` names, in full or in short.

    Imports are searched below `roots`, in the file's own folder and in the working directory.

    Raises:
        UsageError: there is no such file or no compiler, the file has errors or no such service.
    """
    from libevrpc.cli.codegen.compiler import run_protoc  # Only `--proto` needs `subprocess`.

    name, _ = split_method(method)
    path = next(filter(Path.is_file, (each / proto for each in (Path(), *roots))), None)
    if path is None:
        raise UsageError(f"--proto {proto}: no such file")
    files = run_protoc(f"--proto {path}", [*roots, path.parent, Path()], str(path)).file
    pool = pool_of(each.SerializeToString() for each in files)
    known = {
        service.full_name: service
        for file in files
        for service in pool.FindFileByName(file.name).services_by_name.values()
    }
    found = [full for full in known if name in (full, full.rpartition(".")[2])]
    if len(found) != 1:
        refuse_service(method, known)
        listed = ", ".join(known) or "none"
        raise UsageError(f"--proto {proto}: no service {name!r} in it; services: {listed}")
    return known[found[0]]


def method_of(service: ServiceDescriptor, name: str) -> MethodDescriptor:
    """Return a method of a service.

    Raises:
        RpcError: 1002, the service has no method of that name.
    """
    method = service.methods_by_name.get(name)
    if method is None:
        raise unknown_method(service.full_name, name, list(service.methods_by_name))
    if method.client_streaming:
        raise takes_stream(method.full_name)
    return method


def takes_stream(method: str) -> UsageError:
    """Return the error for a method with a stream of requests."""
    return UsageError(f"{method} streams its requests; this program sends only one")


def named(wanted: str, names: Collection[str]) -> list[str]:
    """Return the full names that `wanted` may mean: itself, else those that end with it."""
    return [wanted] if wanted in names else [each for each in names if each.endswith(f".{wanted}")]


def unknown_service(target: Target, service: str, known: Sequence[str]) -> RpcError:
    """Return the error for a service that is not registered; it lists those that are."""
    if not known:
        return RpcError(StatusCode.UNAVAILABLE, f"no server is registered at {target.text}")
    where = "the map" if target.scheme == "center" else f"registry {target.text}"
    text = f"service {service} is not in {where}; known services: {', '.join(known)}"
    return RpcError(StatusCode.UNIMPLEMENTED, text, errno=Errno.NO_SERVICE)


def unknown_method(service: str, name: str, known: list[str]) -> RpcError:
    """Return the error for a method that the service does not have; it lists those it has."""
    listed = ", ".join(known) or "none"
    text = f"service {service} has no method {name!r} that you may call; methods: {listed}"
    return RpcError.from_errno(Errno.NO_METHOD, text)


def refuse_service(method: str, services: Iterable[str]) -> None:
    """Refuse the name of a service where the name of a method is needed.

    Raises:
        UsageError: `method` is one of `services`.
    """
    if method in services:
        raise UsageError(
            f"{method} is a service: name a method too; `libevrpc list` shows its methods"
        )


def pool_of(files: Iterable[bytes]) -> DescriptorPool:
    """Return a pool of serialized files; each must follow the files that it imports.

    Raises:
        RpcError: 2002, a file is damaged or an import is missing.
    """
    pool = DescriptorPool()
    try:
        for serialized in files:
            name = FileDescriptorProto.FromString(serialized).name
            pool.AddSerializedFile(serialized)
            pool.FindFileByName(name)  # some protobuf runtimes check the imports only here
    except (TypeError, ValueError, KeyError, DecodeError) as exc:
        text = f"the server's description is damaged: {exc}"
        raise RpcError.from_errno(Errno.BAD_RESPONSE, text) from None
    return pool
