"""Text files in the encodings that editors and Windows write."""

from pathlib import Path

import pytest

from libevrpc.config.textfile import decode_text, read_text
from libevrpc.errors import ConfigError

TEXT = "grüße\r\n中文\n"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-32"])
def test_unicode_with_and_without_a_mark_is_the_same_text(tmp_path: Path, encoding: str) -> None:
    path = tmp_path / "text"
    path.write_bytes(TEXT.encode(encoding))
    assert read_text(path) == TEXT


def test_a_big_endian_mark_is_accepted() -> None:
    assert decode_text(b"\xfe\xff" + TEXT.encode("utf-16-be"), "f") == TEXT


@pytest.mark.parametrize(
    ("data", "complaint"),
    [
        ("a\ngrüße".encode("latin-1"), "f:2: not UTF-8 text; save the file as UTF-8"),
        (b"\xff\xfea\0\n\0b", "f:2: not UTF-16 text; save the file as UTF-8"),
        ("ab".encode("utf-16-le"), "f: holds zero bytes"),
    ],
)
def test_other_encodings_are_refused_by_name(data: bytes, complaint: str) -> None:
    with pytest.raises(ConfigError, match=complaint):
        decode_text(data, "f")
