"""Compresses and decompresses messages: gzip (RFC 1952), zlib (RFC 1950), snappy.

Snappy is in its raw format, without frames, as brpc writes it (policy/snappy_compress.cpp).
"""

import zlib
from collections.abc import Mapping
from enum import IntEnum
from typing import Any

from libevrpc.errors import Errno, RpcError, StatusCode, UsageError

_STEP_BYTES = 256 * 1024
"""Decompressed at a time, so that at most this much is beyond the limit."""
_TAKE_BYTES = 64 * 1024
"""Passed to zlib at a time: it copies what it has not consumed after every step."""


class CompressType(IntEnum):
    """Names the compression of a message, for a controller's `compress_type`.

    The values are those of PRPC's header, and plain numbers work too. lz4 (4) is not supported.
    """

    NONE = 0
    """No compression. For a request, the client's `compress` setting still applies."""
    SNAPPY = 1
    """Snappy, which needs the `snappy` extra and PRPC."""
    GZIP = 2
    """gzip (RFC 1952)."""
    ZLIB = 3
    """zlib (RFC 1950), which gRPC calls deflate."""


_WINDOW_BITS: Mapping[int, int] = {CompressType.GZIP: 31, CompressType.ZLIB: 15}
_OF_GRPCIO = {0: CompressType.NONE, 1: CompressType.ZLIB, 2: CompressType.GZIP}


def compress_type_of(compression: int) -> CompressType:
    """Return the type for a `grpc.Compression`; raise UsageError for anything else."""
    if compression not in _OF_GRPCIO:
        raise UsageError(f"compression is {compression!r}: must be a grpc.Compression")
    return _OF_GRPCIO[compression]


def compress(kind: int, data: bytes) -> bytes:
    """Compress `data`. Thread-safe.

    Raises:
        RpcError: 1003, unknown kind, or its extra is not installed.
    """
    if kind == CompressType.NONE:
        return data
    if kind == CompressType.SNAPPY:
        return bytes(_snappy().snappy.compress_raw(data))
    compressor = zlib.compressobj(wbits=_window_bits(kind))
    return compressor.compress(data) + compressor.flush()


def decompress(kind: int, data: bytes, inflated_bytes_max: int) -> bytes:
    """Decompress `data` to at most `inflated_bytes_max`. Too slow for loop threads.

    Raises:
        RpcError: 1003, unknown kind, no such stream, cut short, or longer than the limit.
    """
    if kind == CompressType.NONE:
        return data
    if kind == CompressType.SNAPPY:
        return _from_snappy(data, inflated_bytes_max)
    inflater = zlib.decompressobj(wbits=_window_bits(kind))
    name = CompressType(kind).name.lower()
    pieces: list[bytes] = []
    size = taken = 0
    try:
        while taken < len(data) and not inflater.eof:
            rest = data[taken : taken + _TAKE_BYTES]
            taken += len(rest)
            piece = inflater.decompress(rest, _STEP_BYTES)
            while piece:
                size += len(piece)
                if size > inflated_bytes_max:
                    raise _too_long(inflated_bytes_max)
                pieces.append(piece)
                piece = inflater.decompress(inflater.unconsumed_tail, _STEP_BYTES)
    except zlib.error as exc:
        raise _bad(f"body is not {name}: {exc}") from None
    if not inflater.eof:
        raise _bad(f"{name} stream is cut short")
    behind_bytes = len(data) - taken + len(inflater.unused_data)
    if behind_bytes:
        raise _bad(f"{behind_bytes} bytes behind the compressed stream")
    return b"".join(pieces)


def _snappy() -> Any:
    try:
        import cramjam
    except ImportError:
        text = "compress_type 1 (snappy) needs libevrpc[snappy]; or use 2 (gzip) or 3 (zlib)"
        raise _bad(text) from None
    return cramjam


def _from_snappy(data: bytes, inflated_bytes_max: int) -> bytes:
    cramjam = _snappy()
    try:
        size = cramjam.snappy.decompress_raw_len(data)  # the stream begins with it
        if size > inflated_bytes_max:
            raise _too_long(inflated_bytes_max)
        return bytes(cramjam.snappy.decompress_raw(data))
    except cramjam.DecompressionError as exc:
        raise _bad(f"body is not snappy: {exc}") from None


def _window_bits(kind: int) -> int:
    bits = _WINDOW_BITS.get(kind)
    if bits is None:
        known = ", ".join(f"{each.value} ({each.name.lower()})" for each in CompressType)
        raise _bad(f"compress_type {kind} is not supported; send one of: {known}")
    return bits


def _bad(text: str) -> RpcError:
    return RpcError.from_errno(Errno.BAD_REQUEST, text)._over_grpc_(StatusCode.INTERNAL)


def _too_long(inflated_bytes_max: int) -> RpcError:
    error = _bad(f"body inflates to over {inflated_bytes_max} bytes, the limit")
    return error._over_grpc_(StatusCode.RESOURCE_EXHAUSTED)
