"""crc32c (Castagnoli) as PRPC carries it: masked, four bytes, big-endian. Needs the `crc` extra."""

from functools import cache
from typing import Any, Final

from libevrpc.errors import ConfigError

CRC32C: Final = 1
"""RpcMeta.checksum_type."""
SLOW_BYTES_MAX: Final = 1024 * 1024
"""Longest body that is checked if the library lacks its C part, as on free-threaded Python. A
longer one would block the loop thread."""
_MASK_ADD: Final = 0xA282EAD8


@cache
def crc_library() -> Any:
    """Return the module `google_crc32c`.

    Raises:
        ConfigError: it is not installed.
    """
    try:
        import google_crc32c
    except ImportError:
        raise ConfigError("checksums need an extra: pip install 'libevrpc[crc]'") from None
    return google_crc32c


def masked_crc32c(data: bytes) -> bytes:
    """Return the crc of `data` as PRPC sends it: rotated, shifted, big-endian."""
    crc: int = crc_library().value(data)
    rotated = ((crc >> 15) | (crc << 17)) & 0xFFFFFFFF
    return ((rotated + _MASK_ADD) & 0xFFFFFFFF).to_bytes(4, "big")


def checksum_fault(data: bytes, received: bytes) -> str | None:
    """Return why `data` does not fit the checksum that came with it; None: it does."""
    try:
        is_slow = crc_library().implementation != "c"
    except ConfigError as error:
        return f"the receiver cannot check the checksum; {error}"
    if is_slow and len(data) > SLOW_BYTES_MAX:
        return (
            f"the receiver checks checksums of at most {SLOW_BYTES_MAX} bytes,"
            " since its google-crc32c runs in pure Python"
        )
    expected = masked_crc32c(data)
    if received == expected:
        return None
    return f"checksum is {received.hex() or 'empty'}, the body has {expected.hex()}"
