"""Read the descriptors that a server has sent."""

from __future__ import annotations

from collections.abc import Sequence

from google.protobuf.descriptor_pb2 import FileDescriptorProto

from libevrpc.cli.descriptions import pool_of
from libevrpc.encoding.proto_schema import ProtoSchema


class Schema(ProtoSchema):
    """Indexes serialized files, and raises `RpcError` for damaged ones."""

    def __init__(self, files: Sequence[bytes]) -> None:
        pool_of(files)
        super().__init__(map(FileDescriptorProto.FromString, files))
