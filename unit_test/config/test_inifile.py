"""Ini files: values with their lines, and errors."""

from contextlib import suppress
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from libevrpc.config.inifile import IniValue, parse_ini, read_ini
from libevrpc.config.quotes import plain_value, unquoted
from libevrpc.config.spelling import nearest
from libevrpc.errors import ConfigError


def test_values_have_their_line_numbers() -> None:
    ini = parse_ini("# a comment\n\n[server]\nthreads = 4\n; another\nlisten=a:1, b:2 # c\n", "x")
    assert ini.sections == {
        "server": {"threads": IniValue("4", 4), "listen": IniValue("a:1, b:2 # c", 6)}
    }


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
        ("\u201c/x\u201d", "/x"),
        ('""', ""),
    ],
)
def test_comments_and_quotes_are_removed_from_a_value(written: str, meant: str) -> None:
    assert unquoted(plain_value(written)) == meant


def test_a_quote_without_its_end_is_refused() -> None:
    with pytest.raises(ValueError, match='the " at its start must end it too'):
        unquoted(plain_value('"/x # y'))


def test_letter_case_and_colons_do_not_matter() -> None:
    ini = parse_ini("[Server] # ours\nThreads: 4\nLISTEN = a:1\n", "f.ini")
    assert {key: value.text for key, value in ini.sections["server"].items()} == {
        "threads": "4",
        "listen": "a:1",
    }


def test_a_value_may_be_empty_and_hold_equals_signs() -> None:
    values = parse_ini("[s]\na =\nb = x=y\n", "x").sections["s"]
    assert (values["a"].text, values["b"].text) == ("", "x=y")


@pytest.mark.parametrize(
    ("text", "complaint"),
    [
        ("threads = 1\n", "f.ini:1: a key before the first [section]: 'threads = 1'"),
        ("\n[server\n", "f.ini:2: a section reads [name], not '[server'"),
        ("[]\n", "f.ini:1: a section reads [name], not '[]'"),
        ("[a]\n[b]\n[a]\n", "f.ini:3: [a] is on line 1 already"),
        ("[a]\nthreads\n", "f.ini:2: a line reads key = value, not 'threads'"),
        ("[a]\n= 1\n", "f.ini:2: a line reads key = value, not '= 1'"),
        ("[a]\nx = 1\nx = 2\n", "f.ini:3: 'x' is on line 2 already"),
    ],
)
def test_a_wrong_line_is_an_error_with_its_number(text: str, complaint: str) -> None:
    with pytest.raises(ConfigError) as caught:
        parse_ini(text, "f.ini")
    assert str(caught.value) == complaint


def test_an_unknown_section_names_the_nearest() -> None:
    ini = parse_ini("\n[sever]\n", "f.ini")
    with pytest.raises(ConfigError, match=r"f.ini:2: unknown section \[sever\]; did you mean 's"):
        ini.require_known({"server": ["threads"], "client": []})


def test_an_unknown_key_names_the_nearest() -> None:
    ini = parse_ini("[server]\n\nthreds = 2\n", "f.ini")
    with pytest.raises(ConfigError) as caught:
        ini.require_known({"server": ["listen", "threads"]})
    assert str(caught.value) == "f.ini:3: unknown key 'threds' in [server]; did you mean 'threads'?"


@pytest.mark.parametrize("value", ["A=a,\nB=b", "A=a, # c\n\nB=b", "\n  B=b", "A=a\n\tb"])
def test_a_continued_value_gets_a_hint(value: str) -> None:
    with pytest.raises(ConfigError, match="cannot continue"):
        parse_ini(f"[s]\nallow = {value}\n", "f.ini").require_known({"s": ["allow"]})


def test_indented_keys_are_not_continued_values() -> None:
    with pytest.raises(ConfigError, match=r"did you mean 'allow'\?$"):
        parse_ini("[s]\n  a = 1\n  alow = 2\n", "f.ini").require_known({"s": ["a", "allow"]})


def test_known_names_are_accepted() -> None:
    parse_ini("[server]\nthreads = 2\n", "f.ini").require_known({"server": ["threads"]})


def test_without_a_similar_name_all_are_listed() -> None:
    assert nearest("zzz", ["threads", "listen"]) == "; known: listen, threads"


def test_a_file_may_begin_with_a_byte_order_mark(tmp_path: Path) -> None:
    path = tmp_path / "f.ini"
    path.write_bytes(b"\xef\xbb\xbf[a]\r\nb = c\r\n")
    assert read_ini(path).sections == {"a": {"b": IniValue("c", 2)}}


def test_a_missing_file_is_one_line(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="none.ini: cannot read it: No such file or directory"):
        read_ini(tmp_path / "none.ini")


def test_a_file_that_is_no_text_is_one_line(tmp_path: Path) -> None:
    path = tmp_path / "f.ini"
    path.write_bytes(b"[a]\n\xff")
    with pytest.raises(ConfigError, match="f.ini:2: .*UTF-8"):
        read_ini(path)


@pytest.mark.slow
@given(st.text())
def test_any_text_is_sections_or_a_config_error(text: str) -> None:
    with suppress(ConfigError):
        assert parse_ini(text, "f.ini").path == "f.ini"
