"""Header blocks; tools/fuzz/http2.py compares many more with the library hpack."""

import hpack
import pytest
from hpack.table import HeaderTable

from libevrpc.protocols.http2.frames import ErrorCode, Http2Error
from libevrpc.protocols.http2.hpack import HeaderDecoder, encode_fields

ALL_BYTES = bytes(range(256))


def decode(block, bytes_max=2**16):
    return HeaderDecoder(bytes_max).decode(block)


def test_the_static_table_is_that_of_the_standard():
    expected = [(name.decode(), value.decode()) for name, value in HeaderTable.STATIC_TABLE]
    assert decode(bytes(range(0x81, 0x81 + 61))) == expected


@pytest.mark.parametrize("huffman", [False, True])
def test_every_byte_is_decoded(huffman):
    block = hpack.Encoder().encode([(b"a", ALL_BYTES)], huffman=huffman)
    assert decode(block) == [("a", ALL_BYTES.decode("latin-1"))]


def test_the_dynamic_table_follows_the_encoder():
    encoder, decoder = hpack.Encoder(), HeaderDecoder(2**16)
    many = [(f"{number}", "") for number in range(100)]  # their indexes need two bytes
    for fields in (many, many, [("0", "again")], [("long", "x" * 5000)], many):
        assert decoder.decode(encoder.encode(fields)) == fields
    for size in (0, 4096):
        encoder.header_table_size = size
        assert decoder.decode(encoder.encode(many)) == many
    assert decoder.decoded_bytes == sum(32 + len(name) for name, _ in many)


def test_our_blocks_need_no_state_and_may_be_joined():
    fields = [(":status", "200"), (":path", "/a"), ("user-agent", "\xff" * 127), ("a" * 300, "")]
    block = encode_fields(fields[:1]) + encode_fields(fields[1:])
    decoder = hpack.Decoder()
    assert decoder.decode(block, raw=True) == [(a.encode(), b.encode("latin-1")) for a, b in fields]
    assert not decoder.header_table.dynamic_entries


@pytest.mark.parametrize(
    ("block", "words"),
    [
        ("80", "index 0"),
        ("be", "beyond the table"),
        ("0f300161", "beyond the table"),
        ("000561", "cut short"),
        ("ff", "cut short"),
        ("3f", "cut short"),
        ("ff808080808001", "five bytes"),
        ("8220", "behind a field"),
        ("3fe21f", "above 4096"),
        ("0184ffffffff", "end mark"),
        ("01821fff", "padding"),
        ("018118", "padding"),
    ],
)
def test_an_invalid_block_is_a_compression_error(block, words):
    with pytest.raises(Http2Error, match=words) as caught:
        decode(bytes.fromhex(block))
    assert caught.value.code is ErrorCode.COMPRESSION_ERROR


def test_a_short_block_must_not_expand_without_bound():
    bomb = hpack.Encoder().encode([("a", "b" * 4000)]) + b"\xbe" * 100 + b"\x80"
    with pytest.raises(Http2Error, match="expands") as caught:  # and the last byte is not reached
        decode(bomb)
    assert caught.value.code is ErrorCode.ENHANCE_YOUR_CALM
