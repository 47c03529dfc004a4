"""mprpc's request: one per connection, and a reply that ends where the connection does. Pure.

====== ============ =====================================================================
offset size         a request
====== ============ =====================================================================
0      4            header size, little-endian
4      header size  protobuf: 1 service name (without package), 2 method name, 3 args size
..     args size    arguments, protobuf
====== ============ =====================================================================

The reply is the bare message: no length, no number, no form for an error. So the server closes
the connection behind it, and each connection carries one call. What follows the request is ignored.

A message whose fields all have their defaults has no byte at all, and the original's clients take
an end without a byte for such a success. An error is therefore a reset of the connection:
their `recv` fails, and their controller reports it.

A variant has both sizes big-endian, and a length before the reply; its connections stay open.
"""

from typing import Final, Literal

from google.protobuf.message import DecodeError

from libevrpc.errors import Errno, ProtocolError, RpcError
from libevrpc.gen.mprpc_pb2 import MprpcHeader
from libevrpc.protocols.engine import Features

FEATURES: Final = Features(ordered=True, resets=True)
SIZE_BYTES: Final = 4
HEADER_BYTES_MIN: Final = 4
HEADER_BYTES_MAX: Final = 1024
"""Longest header; names of services and methods are short."""

Order = Literal["little", "big"]


def encode_request(service: str, method: str, args: bytes, order: Order = "little") -> bytes:
    """Return the bytes of a request. Thread-safe.

    Args:
        service: its package, which mprpc does not have, is left out.
        method: its name.
        args: the serialized request message.
        order: "big" for the variant.

    Raises:
        RpcError: 1003, the names are too long for a header.
    """
    short = service.rpartition(".")[2]
    header = MprpcHeader(
        service_name=short.encode(), method_name=method.encode(), args_size=len(args)
    ).SerializeToString()
    if len(header) > HEADER_BYTES_MAX:
        text = f"mprpc header of {len(header)} bytes, limit {HEADER_BYTES_MAX}: names too long"
        raise RpcError.from_errno(Errno.BAD_REQUEST, text)
    return len(header).to_bytes(SIZE_BYTES, order) + header + args


def decode_header(
    data: bytearray, order: Order, args_bytes_max: int
) -> tuple[MprpcHeader, int] | None:
    """Read the header at the beginning of `data`: returns it and where the arguments begin.

    None: more bytes are needed.

    Raises:
        ProtocolError: it is wrong, or announces arguments over the limit.
    """
    if len(data) < SIZE_BYTES:
        return None
    header_bytes = int.from_bytes(data[:SIZE_BYTES], order)
    if not HEADER_BYTES_MIN <= header_bytes <= HEADER_BYTES_MAX:
        text = f"{HEADER_BYTES_MIN} to {HEADER_BYTES_MAX} are right"
        raise ProtocolError(f"mprpc: header of {header_bytes} bytes; {text}")
    end = SIZE_BYTES + header_bytes
    if len(data) < end:
        return None
    try:
        header = MprpcHeader.FromString(bytes(data[SIZE_BYTES:end]))
    except DecodeError as exc:
        raise ProtocolError(f"mprpc: header cannot be decoded: {exc}") from None
    if not header.service_name or not header.method_name:
        raise ProtocolError("mprpc: header lacks the name of service or method")
    if header.args_size > args_bytes_max:
        text = f"arguments of {header.args_size} bytes, limit {args_bytes_max}"
        raise ProtocolError(f"mprpc: {text}")
    return header, end
