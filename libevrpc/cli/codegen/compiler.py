"""The protobuf compiler, and the .proto files that come with installed packages."""

import importlib.util
import re
import subprocess
import sys
import tempfile
from collections.abc import Iterable
from pathlib import Path

import google.protobuf
from google.protobuf.descriptor_pb2 import FileDescriptorSet

from libevrpc.cli.codegen.stub_writer import stem_of
from libevrpc.errors import UsageError
from libevrpc.gil import NO_GRPCIO

_COMPILE_S = 60.0
"""Longest run of the protobuf compiler."""
_COMPILE_ERROR = re.compile(r".+\.proto:\d+:\d+: (?!warning)|.+: (File|Import|Input)")
"""Lines of the compiler's output that name an error; the others are its log."""
_COMMON_PROTO = re.compile(
    r"google/(api|cloud|cloud/location|gapic/metadata|logging/type|longrunning|rpc|rpc/context|type)"
    r"/\w+\.proto"
)
"""The folders of googleapis-common-protos."""


def run_protoc(what: str, roots: Iterable[Path], *arguments: str) -> FileDescriptorSet:
    """Run the protobuf compiler, as a process because it writes errors to standard error.

    Imports are searched below `roots`, then in the installed packages.

    Raises:
        UsageError: it is missing or fails; the text begins with `what`.
    """
    if importlib.util.find_spec("grpc_tools") is None:
        advice = f"pip install grpcio-tools{NO_GRPCIO}"
        raise UsageError(f"{what} needs the protobuf compiler: {advice}")
    command = [sys.executable, "-m", "grpc_tools.protoc", *(f"-I{each}" for each in roots)]
    for each in _google_folders():
        command.append(f"-Igoogle={each}")
        # Newer releases of googleapis-common-protos ship this one file under another name.
        if (renamed := each / "longrunning/operations_proto.proto").exists():
            command.append(f"-Igoogle/longrunning/operations.proto={renamed}")
    with tempfile.TemporaryDirectory(prefix="libevrpc-") as folder:
        out = Path(folder) / "set"
        command += [*arguments, "--include_imports", f"--descriptor_set_out={out}"]
        try:
            done = subprocess.run(command, capture_output=True, timeout=_COMPILE_S, check=False)
        except subprocess.TimeoutExpired:
            text = f"{what}: the compiler did not end within {_COMPILE_S:g} s"
            raise UsageError(text) from None
        if done.returncode:
            raise UsageError(f"{what}: {_first_error(done.stderr.decode(errors='replace'))}")
        return FileDescriptorSet.FromString(out.read_bytes())


def is_installed(proto: str) -> bool:
    """Return whether a file lies below google/ and an installed package has its module."""
    top, _, rest = stem_of(proto).partition("/")
    return top == "google" and any((each / f"{rest}_pb2.py").exists() for each in _google_folders())


def _google_folders() -> list[Path]:
    """Return the installed parts of the namespace `google`, which may include our own output."""
    return [
        each
        for each in map(Path, google.__path__)
        if any(each.parent.glob("*.dist-info"))
        or str(each / "protobuf") in google.protobuf.__path__
    ]


def _first_error(log: str) -> str:
    lines = log.splitlines() or ["does not compile"]
    error = next(filter(_COMPILE_ERROR.match, lines), lines[-1])
    if not error.endswith(": File not found."):
        return error
    if _COMMON_PROTO.match(error) and not is_installed("google/api/http.proto"):
        return f"{error} Add its root with -I, or pip install googleapis-common-protos"
    return f"{error} Add its root with -I"
