"""The checksum of PRPC, and the errors for a wrong one and for a missing library."""

import sys

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from libevrpc import ConfigError, RpcClient
from libevrpc.encoding.checksum import SLOW_BYTES_MAX, checksum_fault, crc_library, masked_crc32c

VECTOR = bytes.fromhex("0a0b68656c6c6f20776f726c64")


def test_vector_of_brpc() -> None:
    assert masked_crc32c(VECTOR) == bytes.fromhex("d38cab46")
    assert checksum_fault(VECTOR, bytes.fromhex("d38cab46")) is None


@settings(max_examples=100)
@given(st.binary(max_size=200), st.integers(0, 199))
def test_any_turned_bit_is_noticed(data: bytes, at: int) -> None:
    received = masked_crc32c(data)
    assert checksum_fault(data, received) is None
    if at < len(data):
        turned = data[:at] + bytes((data[at] ^ 1,)) + data[at + 1 :]
        assert checksum_fault(turned, received) is not None


@pytest.mark.parametrize("received", [b"", b"\0", b"\xd3\x8c\xab", b"\xd3\x8c\xab\x46\0"])
def test_fault_names_both_sums(received: bytes) -> None:
    fault = checksum_fault(VECTOR, received)
    assert fault == f"checksum is {received.hex() or 'empty'}, the body has d38cab46"


def test_the_library_in_pure_python_gets_no_long_body(monkeypatch) -> None:
    longest, longer = bytes(SLOW_BYTES_MAX), bytes(SLOW_BYTES_MAX + 1)
    assert checksum_fault(longer, masked_crc32c(longer)) is None
    monkeypatch.setattr(crc_library(), "implementation", "python")
    assert checksum_fault(longest, masked_crc32c(longest)) is None
    assert "at most 1048576 bytes" in checksum_fault(longer, masked_crc32c(longer))


def test_without_the_library_both_sides_name_the_extra(monkeypatch) -> None:
    monkeypatch.setitem(sys.modules, "google_crc32c", None)
    crc_library.cache_clear()
    assert "pip install 'libevrpc[crc]'" in checksum_fault(VECTOR, bytes.fromhex("d38cab46"))
    with pytest.raises(ConfigError, match=r"pip install 'libevrpc\[crc\]'"):
        RpcClient("127.0.0.1:9", checksum=True)
