"""Reads and writes header blocks (RFC 7541). Texts stand for their bytes as Latin-1.

The blocks that we write use no dynamic table. So they can be made ahead, on any thread, and be sent
in any order; and no secret is exposed to guesses by their length (7.1).
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from libevrpc.protocols.http2.frames import ErrorCode, Http2Error
from libevrpc.protocols.http2.huffman import decode_huffman

Field = tuple[str, str]

TABLE_BYTES: Final = 4096
"""The size of a dynamic table, unless the decoder's settings name another. Ours do not."""
EMPTY_TABLE: Final = b"\x20"
"""At the beginning of a block, this sets the size of the encoder's table to 0 (6.3)."""
_FIELD_BYTES: Final = 32
"""What a field counts beside its name and value (4.1)."""
_STATIC: Final[tuple[Field, ...]] = tuple(
    (name, value.replace("_", " "))
    for name, _, value in (
        each.partition("=")
        for each in """
        :authority :method=GET :method=POST :path=/ :path=/index.html :scheme=http :scheme=https
        :status=200 :status=204 :status=206 :status=304 :status=400 :status=404 :status=500
        accept-charset accept-encoding=gzip,_deflate accept-language accept-ranges accept
        access-control-allow-origin age allow authorization cache-control content-disposition
        content-encoding content-language content-length content-location content-range
        content-type cookie date etag expect expires from host if-match if-modified-since
        if-none-match if-range if-unmodified-since last-modified link location max-forwards
        proxy-authenticate proxy-authorization range referer refresh retry-after server set-cookie
        strict-transport-security transfer-encoding user-agent vary via www-authenticate
        """.split()  # noqa: SIM905 - as a list it would take 61 lines
    )
)
"""Appendix A, from index 1 on."""
_NEWEST: Final = len(_STATIC)
_STATIC_SIZES: Final = [len(name) + len(value) + _FIELD_BYTES for name, value in _STATIC]


class HeaderDecoder:
    """Decodes the blocks of one connection, in their order. It checks no name and no value.

    Args:
        bytes_max: a block that decodes to more ends the connection.

    Attributes:
        decoded_bytes: of the last block, counted as for SETTINGS_MAX_HEADER_LIST_SIZE.
        plausible_bytes: a block of its length decodes to more only if it repeats long entries.
    """

    __slots__ = (
        "_bytes_max",
        "_capacity",
        "_fields",
        "_sizes",
        "_used",
        "decoded_bytes",
        "plausible_bytes",
    )

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max, self.decoded_bytes, self.plausible_bytes = bytes_max, 0, 0
        self._fields, self._sizes = list(_STATIC), _STATIC_SIZES.copy()  # both tables, by index - 1
        self._capacity, self._used = TABLE_BYTES, 0

    def decode(self, block: bytes) -> list[Field]:
        """Return the fields of a block.

        Raises:
            Http2Error: it is invalid, or too long.
        """
        table, sizes, bytes_max = self._fields, self._sizes, self._bytes_max
        fields: list[Field] = []
        position, end, total = 0, len(block), 0
        try:
            while position < end and total <= bytes_max:
                first = block[position]
                position += 1
                if 0x80 < first < 0xFF:  # 6.1, with an index of one byte
                    fields.append(table[first - 0x81])
                    total += sizes[first - 0x81]
                elif first & 0xE0 == 0x20:
                    position = self._resize(block, position, first, bool(fields))
                else:
                    field, position = self._read_field(block, position, first)
                    fields.append(field)
                    total += (size := len(field[0]) + len(field[1]) + _FIELD_BYTES)
                    if first & 0xC0 == 0x40:
                        table.insert(_NEWEST, field)
                        sizes.insert(_NEWEST, size)
                        self._used += size
                        self._evict()
        except IndexError:
            raise _invalid("it is cut short, or has an index beyond the table") from None
        if total > self._bytes_max:
            text = f"a header block expands to over {self._bytes_max} bytes"
            raise Http2Error(text, ErrorCode.ENHANCE_YOUR_CALM)
        self.decoded_bytes, self.plausible_bytes = total, 2 * TABLE_BYTES + 64 * end
        return fields

    def _read_field(self, block: bytes, position: int, first: int) -> tuple[Field, int]:
        mask = 0x7F if first & 0x80 else 0x3F if first & 0x40 else 0x0F
        if (index := first & mask) == mask:
            index, position = _read_number(block, position, mask)
        if first & 0x80:
            if not index:
                raise _invalid("it has the index 0")
            return self._fields[index - 1], position
        if index:
            name = self._fields[index - 1][0]
        else:
            name, position = _read_text(block, position)
        value, position = _read_text(block, position)
        return (name, value), position

    def _resize(self, block: bytes, position: int, first: int, after_field: bool) -> int:
        if (size := first & 0x1F) == 0x1F:
            size, position = _read_number(block, position, size)
        if after_field or size > TABLE_BYTES:  # 4.2
            raise _invalid(f"it sets the table's size behind a field, or above {TABLE_BYTES}")
        self._capacity = size
        self._evict()
        return position

    def _evict(self) -> None:
        while self._used > self._capacity:
            self._used -= self._sizes.pop()
            self._fields.pop()


def decoded_size(block: bytes) -> int:
    """Return how much a block of `encode_fields` counts for the peer's limit."""
    decoder = HeaderDecoder(64 * len(block))
    decoder.decode(block)
    return decoder.decoded_bytes


def _invalid(reason: str) -> Http2Error:
    return Http2Error(f"a header block is invalid: {reason}", ErrorCode.COMPRESSION_ERROR)


def _read_number(block: bytes, position: int, number: int) -> tuple[int, int]:
    """Return an integer whose prefix is full, and its end (5.1)."""
    for shift in range(0, 35, 7):
        byte = block[position]
        position += 1
        number += (byte & 0x7F) << shift
        if byte < 0x80:
            return number, position
    raise _invalid("it has a number of over five bytes")


def _read_text(block: bytes, position: int) -> tuple[str, int]:
    """Return a string and its end (5.2); raise IndexError if it is cut short."""
    first = block[position]
    size, position = first & 0x7F, position + 1
    if size == 0x7F:
        size, position = _read_number(block, position, size)
    if (end := position + size) > len(block):
        raise IndexError
    data = block[position:end]
    return decode_huffman(data) if first & 0x80 else data.decode("latin-1"), end


# -- writing --------------------------------------------------------------------------------


def _number(number: int, mask: int) -> bytes:
    if number < mask:
        return number.to_bytes()
    written, number = [mask], number - mask
    while number >= 0x80:
        written.append(number & 0x7F | 0x80)
        number >>= 7
    return bytes((*written, number))


def _text(text: str) -> bytes:
    return _number(len(text), 0x7F) + text.encode("latin-1")


_INDEXED: Final = {field: (0x80 | index).to_bytes() for index, field in enumerate(_STATIC, 1)}
_NAMED: Final = {name: _number(index, 0x0F) for index, (name, _) in enumerate(_STATIC, 1)}


def encode_fields(fields: Iterable[Field]) -> bytes:
    """Return a block of these fields. Two blocks may be joined into one. Thread-safe."""
    return b"".join(
        [
            _INDEXED.get(field)
            or (_NAMED.get(field[0]) or b"\0" + _text(field[0])) + _text(field[1])
            for field in fields
        ]
    )
