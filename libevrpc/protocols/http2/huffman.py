"""Decodes the Huffman code of HPACK (RFC 7541, 5.2), a byte at a time."""

from libevrpc.protocols.http2.frames import ErrorCode, Http2Error

SYMBOLS_BY_LENGTH = {
    5: b"012aceiost",
    6: b" %-./3456789=A_bdfghlmnpru",
    7: b":BCDEFGHIJKLMNOPQRSTUVWYjkqvwxyz",
    8: b"&*,;XZ",
    10: b'!"()?',
    11: b"'+|",
    12: b"#>",
    13: b"\0$@[]~",
    14: b"^}",
    15: b"<`{",
    19: bytes.fromhex("5cc3d0"),
    20: bytes.fromhex("808283a2b8c2e0e2"),
    21: bytes.fromhex("99a1a7acb0b1b3d1d8d9e3e5e6"),
    22: bytes.fromhex("8184858688929a9ca0a3a4a9aaadb2b5b9babbbdbec4c6e4e8e9"),
    23: bytes.fromhex("0187898a8b8c8d8f93959697989b9d9ea5a6a8aeafb4b6b7bcbfc5e7ef"),
    24: bytes.fromhex("098e9091949fabced7e1eced"),
    25: bytes.fromhex("c7cfeaeb"),
    26: bytes.fromhex("c0c1c8c9cacdd2d5dadbeef0f2f3ff"),
    27: bytes.fromhex("cbccd3d4d6dddedff1f4f5f6f7f8fafbfcfdfe"),
    28: bytes.fromhex("020304050607080b0c0e0f1011121314151718191a1b1c1d1e1f7fdcf9"),
    30: b"\n\r\x16",
}
"""The code of Appendix B is canonical: its symbols get consecutive codes in this order."""
_END_OF_STRING = 2**31 - 1
"""The one code that is left, 30 ones. It must not occur; its first bits pad the last byte."""


def _symbols_by_code() -> dict[int, str]:
    """Return the symbols by their codes. Here and below, a leading 1 marks where the bits begin."""
    symbols, code = {}, 1
    for length in range(1, 31):
        code <<= 1
        for symbol in SYMBOLS_BY_LENGTH.get(length, b""):
            symbols[code] = chr(symbol)
            code += 1
    return symbols


_SYMBOLS = _symbols_by_code()
_PREFIXES = sorted({code >> cut for code in _SYMBOLS for cut in range(1, code.bit_length())})
"""The 256 beginnings of codes. The decoder's state is the one that it has read so far."""
_STATES = {prefix: number * 256 for number, prefix in enumerate(_PREFIXES)}
_FINAL_STATES = frozenset(_STATES[2**ones - 1] for ones in range(1, 9))
_STEPS: list[tuple[int, str] | None] = [None] * (256 * len(_PREFIXES))
"""The next state and the decoded text, by state plus byte. An entry is made at its first use: all
of them would take 6 MB, and usual headers need few."""


def _step(index: int) -> tuple[int, str]:
    code, text = _PREFIXES[index >> 8], ""
    for place in range(7, -1, -1):
        code = code << 1 | index >> place & 1
        if code == _END_OF_STRING:
            raise Http2Error("a Huffman string holds its end mark", ErrorCode.COMPRESSION_ERROR)
        if code in _SYMBOLS:
            code, text = 1, text + _SYMBOLS[code]
    step = _STEPS[index] = _STATES[code], text
    return step


def decode_huffman(data: bytes) -> str:
    """Return the bytes that `data` encodes, as Latin-1. Thread-safe.

    Raises:
        Http2Error: it is not a valid string.
    """
    state, whole, steps = 0, "", _STEPS
    for byte in data:
        state, text = steps[state + byte] or _step(state + byte)
        whole += text
    if state not in _FINAL_STATES:
        raise Http2Error("a Huffman string has a wrong padding", ErrorCode.COMPRESSION_ERROR)
    return whole
