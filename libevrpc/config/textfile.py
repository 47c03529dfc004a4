"""Read text files in UTF-8, or in another Unicode encoding that their first bytes name."""

import codecs
import os
from typing import TYPE_CHECKING

from libevrpc.errors import ConfigError

if TYPE_CHECKING:
    from pathlib import Path

_MARKS = (
    (codecs.BOM_UTF8, "utf-8"),
    (codecs.BOM_UTF32_LE, "utf-32-le"),  # before UTF-16, whose mark is the start of this one
    (codecs.BOM_UTF32_BE, "utf-32-be"),
    (codecs.BOM_UTF16_LE, "utf-16-le"),
    (codecs.BOM_UTF16_BE, "utf-16-be"),
)


def decode_text(data: bytes, origin: str) -> str:
    """Decode UTF-8, or the Unicode encoding that a byte order mark names; remove the mark.

    Other encodings are refused, since their bytes do not show which one it is.

    Args:
        data: the content.
        origin: the file's name, for messages.

    Raises:
        ConfigError: names the line and what would be right.
    """
    mark, encoding = next((each for each in _MARKS if data.startswith(each[0])), (b"", "utf-8"))
    data = data[len(mark) :]
    try:
        text = data.decode(encoding)
    except UnicodeDecodeError as exc:
        line = data[: exc.start].decode(encoding, "replace").count("\n") + 1
        name = encoding[:6].upper().removesuffix("-")
        raise ConfigError(f"{origin}:{line}: not {name} text; save the file as UTF-8") from None
    if "\0" in text:  # as UTF-16 without a mark has
        raise ConfigError(f"{origin}: holds zero bytes, so it is no UTF-8 text; save it as UTF-8")
    return text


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


def cannot_read(path: str | Path, error: OSError) -> str:
    """Return why a file cannot be read, for an error message that names the file."""
    text = f"cannot read it: {error.strerror or error}"
    if isinstance(error, FileNotFoundError) and not os.path.isabs(path):
        return f"{text} (a relative path starts at the working folder)"
    return text
