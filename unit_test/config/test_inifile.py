"""Ini files: values, and errors."""

from contextlib import suppress
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from libevrpc.config.inifile import parse_ini, read_ini
from libevrpc.config.loading import values_in
from libevrpc.config.quotes import plain_value, unquoted
from libevrpc.config.spelling import nearest
from libevrpc.errors import ConfigError


def values_of(text: str) -> dict[str, dict[str, object]]:
    return values_in(parse_ini(text, "f.ini"), "f.ini")


def test_values_keep_their_comments_and_percent_signs() -> None:
    ini = parse_ini("# a comment\n\n[s]\na = 4%\n; another\nb=a:1, %(a)s # c\n", "x")
    assert ini == {"s": {"a": "4%", "b": "a:1, %(a)s # c"}}


@pytest.mark.parametrize(
    ("written", "meant"),
    [
        ("/x   # the fast disk", "/x"),
        ("/x ; the fast disk", "/x"),
        ("# nothing", ""),
        ("a#b;c", "a#b;c"),
        ("it's # one", "it's"),
        ('"/x # y"  # z', "/x # y"),
        ("'a ; b'", "a ; b"),
        ('""', ""),
    ],
)
def test_comments_and_quotes_are_removed_from_a_value(written: str, meant: str) -> None:
    assert unquoted(plain_value(written)) == meant


@pytest.mark.parametrize("written", ['"/x # y', "\u201c/x\u201d", "\u00ab/x\u00bb"])
def test_an_unended_or_typographic_quote_is_refused(written: str) -> None:
    with pytest.raises(ConfigError, match=r"f.ini \[center\]: data_dir = .* must be straight"):
        values_of(f"[center]\ndata_dir = {written}\n")


def test_letter_case_and_colons_do_not_matter() -> None:
    ini = parse_ini("[ Server ] # [ours]\nThreads: 4\nLISTEN = A:1\n", "f.ini")
    assert ini == {"server": {"threads": "4", "listen": "A:1"}}


def test_a_value_may_be_empty_and_hold_equals_signs() -> None:
    assert parse_ini("[s]\na =\nb = x=y\n", "x") == {"s": {"a": "", "b": "x=y"}}


@pytest.mark.parametrize(
    ("text", "complaint"),
    [
        ("threads = 1\n", "1: the file must begin with"),
        ("\n[server\n", "2: the file must begin with"),
        ("[]\n", "1: the file must begin with"),
        ("[server] allow = *=ada\n", "1: the file must begin with"),
        ("[a]\n[b]\n[A]\n", r"3: \[a\] is there already"),
        ("[a]\nx = 1\nX = 2\n", "3: x is there already"),
        ("[a]\nthreads\n", "2: a line reads"),
        ("[a]\n= 1\n", "2: a line reads"),
        ("[a]\nallow = A=a\n\tb\n", "3: .* cannot continue"),
    ],
)
def test_a_wrong_line_is_an_error_with_its_number(text: str, complaint: str) -> None:
    with pytest.raises(ConfigError, match=f"^f.ini:{complaint}"):
        parse_ini(text, "f.ini")


def test_an_unknown_section_names_the_nearest() -> None:
    with pytest.raises(ConfigError, match=r"f.ini: unknown section \[sever\]; did you mean 's"):
        values_of("\n[sever]\n")


def test_no_section_gives_defaults_to_the_others() -> None:
    with pytest.raises(ConfigError, match=r"unknown section \[default\]"):
        values_of("[DEFAULT]\nallow = *=*\n[server]\n")


def test_an_unknown_key_names_the_nearest() -> None:
    with pytest.raises(ConfigError) as caught:
        values_of("[server]\n\nthreds = 2\n")
    assert str(caught.value) == "f.ini [server]: unknown key 'threds'; did you mean 'threads'?"


@pytest.mark.parametrize("value", ["A=a,\nB=b", "A=a, # c\n\n  B=b"])
def test_a_continued_value_gets_a_hint(value: str) -> None:
    with pytest.raises(ConfigError, match="cannot continue"):
        values_of(f"[server]\nallow = {value}\n")


def test_indented_keys_are_not_continued_values() -> None:
    found = values_of("[server]\nadmins = ada\n  allow = *=bob\n\t\t\t[client]\n")
    assert found == {"server": {"admins": ("ada",), "allow": ("*=bob",)}, "client": {}}
    with pytest.raises(ConfigError, match="unknown key 'vault'"):
        values_of("[server]\nadmins =\n  Vault=ada\n")


def test_without_a_similar_name_all_are_listed() -> None:
    assert nearest("zzz", ["threads", "listen"]) == "; known: listen, threads"


def test_a_file_may_begin_with_a_byte_order_mark(tmp_path: Path) -> None:
    path = tmp_path / "f.ini"
    path.write_bytes(b"\xef\xbb\xbf[a]\r\nb = c\r\n")
    assert read_ini(path) == {"a": {"b": "c"}}


def test_a_missing_file_is_one_line(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="none.ini: cannot read it: No such file or directory"):
        read_ini(tmp_path / "none.ini")


def test_a_file_that_is_no_text_is_one_line(tmp_path: Path) -> None:
    path = tmp_path / "f.ini"
    path.write_bytes(b"[a]\n\xff")
    with pytest.raises(ConfigError, match="f.ini: not UTF-8"):
        read_ini(path)


@pytest.mark.slow
@given(st.text())
def test_any_text_is_sections_or_a_config_error(text: str) -> None:
    with suppress(ConfigError):
        assert values_of(f"[server]\n{text}").keys() >= {"server"}
