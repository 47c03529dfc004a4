"""Read text files, which are UTF-8 with or without a byte order mark."""

import contextlib
import os
from typing import TYPE_CHECKING

from libevrpc.errors import ConfigError

if TYPE_CHECKING:
    from pathlib import Path


def decode_text(data: bytes, origin: str) -> str:
    """Return the text in a file's content.

    Raises:
        ConfigError: it is not UTF-8. The message begins with `origin`.
    """
    if b"\0" not in data:  # UTF-16 without a mark would pass as UTF-8 with zero bytes.
        with contextlib.suppress(UnicodeDecodeError):
            return data.decode("utf-8-sig")
    raise ConfigError(f"{origin}: not UTF-8 text; save it as UTF-8")


def read_text(path: str | Path) -> str:
    """Read a text file.

    Raises:
        ConfigError: it cannot be read or decoded.
    """
    try:
        with open(os.fspath(path), "rb") as file:
            data = file.read()
    except OSError as exc:
        raise ConfigError(f"{path}: {cannot_read(path, exc)}") from exc
    return decode_text(data, str(path))


def salvage_text(path: str, bytes_max: int = -1) -> str:
    """Return whatever can be read of an unusable file; an empty text if nothing can."""
    with contextlib.suppress(OSError), open(path, "rb") as file:
        return file.read(bytes_max).decode("utf-8-sig", "replace")
    return ""


def cannot_read(path: str | Path, error: OSError) -> str:
    """Return why a file cannot be read, for an error message that names the file."""
    text = f"cannot read it: {error.strerror or error}"
    if isinstance(error, FileNotFoundError) and not os.path.isabs(path):
        return f"{text} (a relative path starts at the working folder)"
    return text
