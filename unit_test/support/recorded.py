"""Reads files of golden bytes that have no events beside them."""

from pathlib import Path

__all__ = ["golden"]

FOLDER = Path(__file__).resolve().parent / "golden"


def golden(name: str) -> bytes:
    """Return the bytes in a file below `golden`: lines `bytes: HEX`, `#` comments."""
    data = b""
    for line in (FOLDER / name).read_text().splitlines():
        key, _, value = line.partition(": ")
        assert line.startswith("# ") or key == "bytes", f"{name}: {line}"
        if key == "bytes":
            data += bytes.fromhex(value)
    return data
