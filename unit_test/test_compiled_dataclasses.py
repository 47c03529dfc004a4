"""The folder of compiled methods never gives a program other code than it asked for."""

import dataclasses

import pytest

from unit_test.support import compiled_dataclasses
from unit_test.support.compiled_dataclasses import FOLDER, compiled


def test_a_second_dataclass_of_the_same_form_is_not_compiled(tmp_path, monkeypatch):
    monkeypatch.setenv(FOLDER, str(tmp_path))
    monkeypatch.setattr(dataclasses, "exec", exec, raising=False)  # undoes `install` afterwards
    compiled_dataclasses.install()
    first = dataclasses.make_dataclass("Point", [("x", int, 1)])
    assert list(tmp_path.iterdir())
    monkeypatch.setattr(compiled_dataclasses, "compile", None, raising=False)
    second = dataclasses.make_dataclass("Point", [("x", int, 2)])
    assert (first().x, second().x) == (1, 2)


@pytest.mark.parametrize("kept_bytes", [0, 30, None])
def test_a_file_that_is_cut_short_or_of_another_text_is_not_used(tmp_path, kept_bytes):
    compiled("plumless", str(tmp_path))
    [stored] = tmp_path.iterdir()
    stored.write_bytes(stored.read_bytes()[:kept_bytes])
    assert compiled("buckeroo", str(tmp_path)).co_names == ("buckeroo",)
    assert list(tmp_path.iterdir()) == [stored], "both texts have the same CRC-32"
