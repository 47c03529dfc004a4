"""Descriptions of services and methods: from the server itself, or from a .proto file."""

from __future__ import annotations

import importlib.util
import re
import subprocess
import sys
import tempfile
from collections.abc import Collection, Iterable
from pathlib import Path

from google.protobuf.descriptor import MethodDescriptor, ServiceDescriptor
from google.protobuf.descriptor_pb2 import FileDescriptorProto, FileDescriptorSet
from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.message import DecodeError

from libevrpc import RpcClient
from libevrpc.client.method import split_method
from libevrpc.errors import Errno, RpcError, UsageError
from libevrpc.gen import internal_pb2

_INTERNAL = internal_pb2.DESCRIPTOR.services_by_name["Internal"]
_COMPILE_S = 60.0
"""Longest run of the protobuf compiler."""
_COMPILE_ERROR = re.compile(r"\S+\.proto:\d+:\d+: (?!warning)|\S+: (File|Import|Input)")
"""Lines of the compiler's output that name an error; the others are its log."""


def describe(client: RpcClient, service: str = "") -> internal_pb2.DescribeResponse:
    """Return the server's description of one service, or of all.

    Args:
        client: of the server.
        service: full or short name; empty: all.

    Raises:
        RpcError: the server did not answer, has no such service, or does not describe any.
    """
    request = internal_pb2.DescribeRequest(service=service)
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


def compiled_service(proto: str, method: str) -> ServiceDescriptor:
    """Compile the file `proto` and return the service that `method` names, in full or in short.

    Imports are searched in the file's own folder and in the working directory.

    Raises:
        UsageError: there is no such file or no compiler, the file has errors or no such service.
    """
    name, _ = split_method(method)
    path = Path(proto)
    if not path.is_file():
        raise UsageError(f"--proto {proto}: no such file")
    files = run_protoc(f"--proto {path}", f"-I{path.parent}", "-I.", str(path)).file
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
    if method.client_streaming or method.server_streaming:
        raise UsageError(f"{method.full_name} streams; this program makes only single calls")
    return method


def named(wanted: str, names: Collection[str]) -> list[str]:
    """Return the full names that `wanted` may mean: itself, else those that end with it."""
    return [wanted] if wanted in names else [each for each in names if each.endswith(f".{wanted}")]


def unknown_method(service: str, name: str, known: list[str]) -> RpcError:
    """Return the error for a method that the service does not have; it lists those it has."""
    text = f"service {service} has no method {name!r}; methods: {', '.join(known) or 'none'}"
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


def run_protoc(what: str, *arguments: str) -> FileDescriptorSet:
    """Run the protobuf compiler, as a process because it writes errors to standard error.

    Raises:
        UsageError: it is missing or fails; the text begins with `what`.
    """
    if importlib.util.find_spec("grpc_tools") is None:
        raise UsageError(f"{what} needs the protobuf compiler: pip install grpcio-tools")
    with tempfile.TemporaryDirectory(prefix="libevrpc-") as folder:
        out = Path(folder) / "set"
        command = [sys.executable, "-m", "grpc_tools.protoc", *arguments]
        command += ["--include_imports", f"--descriptor_set_out={out}"]
        try:
            done = subprocess.run(
                command, capture_output=True, text=True, timeout=_COMPILE_S, check=False
            )
        except subprocess.TimeoutExpired:
            text = f"{what}: the compiler did not end within {_COMPILE_S:g} s"
            raise UsageError(text) from None
        if done.returncode:
            lines = done.stderr.splitlines()
            errors = [line for line in lines if _COMPILE_ERROR.match(line)] or lines[-1:]
            raise UsageError(f"{what}: {errors[0] if errors else 'does not compile'}")
        return FileDescriptorSet.FromString(out.read_bytes())
