"""Header blocks: hpack and our decoder must read the same, and refuse the same."""

from random import Random
from typing import Any

import hpack

from libevrpc.protocols.http2.frames import Http2Error
from libevrpc.protocols.http2.hpack import Field, HeaderDecoder, encode_fields

_BYTES_MAX = 2**16
_NAMES = (":path", ":method", "content-type", "cookie", "traceparent", "a", "")
_VALUES = ("", "/", "POST", "gzip, deflate", "application/grpc")


def _text(rng: Random, usual: tuple[str, ...]) -> str:
    if rng.randrange(2):
        return rng.choice(usual)
    size = rng.choice((1, 5, 55, 126, 127, 128, 300, 5000 if rng.randrange(20) == 0 else 2))
    return (
        rng.randbytes(size).hex()[:size]
        if rng.randrange(3)
        else rng.randbytes(size).decode("latin-1")
    )


def _read(decoder: Any, block: bytes) -> list[Field]:
    return [(a.decode("latin-1"), b.decode("latin-1")) for a, b in decoder.decode(block, raw=True)]


def _damaged(rng: Random, block: bytes) -> bytes:
    at = rng.randrange(len(block) + 1)
    inserted = rng.choice((b"", rng.randbytes(1), rng.randbytes(3), b"\xff" * rng.randrange(6)))
    return block[:at] + inserted + block[at + rng.choice((0, 1, 1, len(block))) :]


def compare_header_blocks(rng: Random) -> int:
    """Decode the blocks of one connection, some of them damaged; return their number."""
    encoder, theirs, ours = hpack.Encoder(), hpack.Decoder(_BYTES_MAX), HeaderDecoder(_BYTES_MAX)
    count, count_max = 0, 30
    found: list[Field] | None
    while count < count_max:
        count += 1
        fields = [(_text(rng, _NAMES), _text(rng, _VALUES)) for _ in range(rng.randrange(9))]
        assert _read(hpack.Decoder(2**20), encode_fields(fields)) == fields, fields
        if rng.randrange(10) == 0:
            encoder.header_table_size = rng.choice((0, 31, 100, 4096))
        raw = [(a.encode("latin-1"), b.encode("latin-1"), rng.randrange(8) == 0) for a, b in fields]
        block = encoder.encode(raw, huffman=rng.randrange(3) > 0)
        if rng.randrange(12) == 0:
            block = _damaged(rng, block)
        try:
            expected = _read(theirs, block)
        except hpack.HPACKError:
            expected = None
        try:
            found = ours.decode(block)
        except Http2Error as error:
            found = expected if "over five bytes" in str(error) else None  # RFC 7541, 5.1 allows it
            count_max = count
        assert found == expected, block.hex()
    return count
