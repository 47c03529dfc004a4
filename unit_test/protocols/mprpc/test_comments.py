"""Comments and quotes in mprpc's file."""

import pytest

from libevrpc.mprpc import MprpcConfig


@pytest.mark.parametrize(
    ("line", "value"),
    [
        ("a=1 ; c", "1"),
        ("a=1#c", "1"),
        ("a=1;2", "1;2"),
        ('a="x#y" # c', "x#y"),
        ("; c", ""),
        ('#a="1"', ""),
    ],
)
def test_a_line_is_read_as_meant(tmp_path, line, value):
    (tmp_path / "test.conf").write_text(line)
    config = MprpcConfig()
    config.LoadConfigFile(tmp_path / "test.conf")
    assert config.Load("a") == value
