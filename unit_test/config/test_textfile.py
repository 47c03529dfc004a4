"""Text files are UTF-8, with or without a mark."""

from pathlib import Path

import pytest

from libevrpc.config.textfile import read_text
from libevrpc.errors import ConfigError

TEXT = "grüße\r\n中文\n"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_unicode_with_and_without_a_mark_is_the_same_text(tmp_path: Path, encoding: str) -> None:
    path = tmp_path / "text"
    path.write_bytes(TEXT.encode(encoding))
    assert read_text(path) == TEXT


@pytest.mark.parametrize("encoding", ["latin-1", "utf-16", "utf-16-le", "utf-16-be", "utf-32"])
def test_any_other_encoding_gets_the_same_error(tmp_path: Path, encoding: str) -> None:
    path = tmp_path / "text"
    path.write_text("grüße" if encoding == "latin-1" else "plain", encoding)
    with pytest.raises(ConfigError) as caught:
        read_text(path)
    assert str(caught.value) == f"{path}: not UTF-8 text; save it as UTF-8"
