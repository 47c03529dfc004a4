"""Reads and writes header blocks (RFC 7541). Texts stand for their bytes as Latin-1.

The blocks that we write use no dynamic table. So they can be made ahead, on any thread, and be sent
in any order; and no secret is exposed to guesses by their length (7.1).
"""

from collections.abc import Callable, Iterable
from typing import Final, NoReturn

from libevrpc.native import replaceable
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
_OUT_OF_RANGE: Final = "it is cut short, or has an index beyond the table"


@replaceable
class DecoderCore:
    """What a decoder does for each block.

    Attributes:
        fields: the static table and the dynamic one, by index - 1.
        capacity, used_bytes: of the dynamic table.
        decoded_bytes: of the last block, counted as for SETTINGS_MAX_HEADER_LIST_SIZE.
        block_bytes: the length of that block.
    """

    __slots__ = ("block_bytes", "bytes_max", "capacity", "decoded_bytes", "fields", "used_bytes")

    # What the subclass does for the other cases:
    read_field: Callable[[bytes, int], tuple[Field, int]]
    resize: Callable[[bytes, int, bool], int]
    refuse_size: Callable[[], NoReturn]

    def __init__(self, fields: list[Field], capacity: int, bytes_max: int) -> None:
        self.fields = fields
        self.capacity = capacity
        self.bytes_max = bytes_max
        self.used_bytes = 0
        self.decoded_bytes = 0
        self.block_bytes = 0

    def decode(self, block: bytes, /) -> list[Field]:
        """Return the fields of a block.

        Raises:
            Http2Error: it is invalid, or too long.
        """
        table = self.fields
        fields: list[Field] = []
        position = 0
        total = 0
        while position < len(block) and total <= self.bytes_max:
            first = block[position]
            if 0x80 < first < 0xFF and first - 0x80 <= len(table):  # 6.1, with an index of one byte
                field = table[first - 0x81]
                position += 1
            elif first & 0xE0 == 0x20:
                position = self.resize(block, position, bool(fields))
                continue
            else:
                field, position = self.read_field(block, position)
            fields.append(field)
            size = len(field[0]) + len(field[1]) + _FIELD_BYTES
            total += size
            if first & 0xC0 == 0x40:
                table.insert(_NEWEST, field)
                self.used_bytes += size
                self.evict()
        if total > self.bytes_max:
            self.refuse_size()
        self.decoded_bytes = total
        self.block_bytes = len(block)
        return fields

    def evict(self) -> None:
        """Drop the oldest fields until the dynamic table is within its capacity (4.3)."""
        while self.used_bytes > self.capacity:
            name, value = self.fields.pop()
            self.used_bytes -= len(name) + len(value) + _FIELD_BYTES


class HeaderDecoder(DecoderCore):
    """Decodes the blocks of one connection, in their order. It checks no name and no value.

    Args:
        bytes_max: a block that decodes to more ends the connection.
    """

    __slots__ = ()

    def __init__(self, bytes_max: int) -> None:
        super().__init__(list(_STATIC), TABLE_BYTES, bytes_max)

    @property
    def plausible_bytes(self) -> int:
        """A block as long as the last one decodes to more only if it repeats long entries."""
        return 2 * TABLE_BYTES + 64 * self.block_bytes

    def read_field(self, block: bytes, position: int) -> tuple[Field, int]:
        """Return the field that begins at `position`, and its end (6.1 and 6.2)."""
        first = block[position]
        mask = 0x7F if first & 0x80 else 0x3F if first & 0x40 else 0x0F
        try:
            index, position = _read_number(block, position, mask)
            if first & 0x80:
                if not index:
                    raise _invalid("it has the index 0")
                return self.fields[index - 1], position
            if index:
                name = self.fields[index - 1][0]
            else:
                name, position = _read_text(block, position)
            value, position = _read_text(block, position)
        except IndexError:
            raise _invalid(_OUT_OF_RANGE) from None
        return (name, value), position

    def resize(self, block: bytes, position: int, after_field: bool) -> int:
        """Apply the change of the table's size at `position`, and return its end (6.3)."""
        try:
            size, position = _read_number(block, position, 0x1F)
        except IndexError:
            raise _invalid(_OUT_OF_RANGE) from None
        if after_field or size > TABLE_BYTES:  # 4.2
            raise _invalid(f"it sets the table's size behind a field, or above {TABLE_BYTES}")
        self.capacity = size
        self.evict()
        return position

    def refuse_size(self) -> NoReturn:
        """Raise the error of a block that decodes to over `bytes_max`."""
        text = f"a header block expands to over {self.bytes_max} bytes"
        raise Http2Error(text, ErrorCode.ENHANCE_YOUR_CALM)


def decoded_size(block: bytes) -> int:
    """Return how much a block of `encode_fields` counts for the peer's limit."""
    decoder = HeaderDecoder(64 * len(block))
    decoder.decode(block)
    return decoder.decoded_bytes


def _invalid(reason: str) -> Http2Error:
    return Http2Error(f"a header block is invalid: {reason}", ErrorCode.COMPRESSION_ERROR)


def _read_number(block: bytes, position: int, mask: int) -> tuple[int, int]:
    """Return an integer and its end (5.1); raise IndexError if it is cut short."""
    number = block[position] & mask
    position += 1
    if number < mask:
        return number, position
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
    size, position = _read_number(block, position, 0x7F)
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
