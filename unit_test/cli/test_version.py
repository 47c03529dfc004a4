"""`--version` says why the GIL is on, and each command has its help although none is loaded."""

import pytest

from libevrpc import gil
from libevrpc.cli import version
from libevrpc.cli.main import COMMANDS, main


def output_of(capsys, *words):
    with pytest.raises(SystemExit, match=r"^0$"):
        main(words)
    return capsys.readouterr().out


@pytest.mark.parametrize(
    ("turned_on_by", "line"),
    [
        ("nothing", "GIL: off"),
        ("flag", "GIL: on, by PYTHON_GIL or -X gil"),
        ("start", "GIL: on, since a module that is imported at the start needs it"),
        ("zmq", "GIL: on, since the module zmq needs it"),
    ],
)
def test_a_free_threaded_python_says_what_has_turned_the_gil_on(
    capsys, monkeypatch, turned_on_by, line
):
    seen = ["flag", "start"]
    monkeypatch.setattr(gil, "IS_FREE_THREADED", True)
    monkeypatch.setattr(gil, "is_enabled", lambda: turned_on_by in seen)
    monkeypatch.setattr(gil, "was_turned_on", lambda: turned_on_by == "start")
    monkeypatch.setattr(version, "import_module", seen.append)
    assert output_of(capsys, "--version").splitlines()[2:] == [line]


@pytest.mark.slow
@pytest.mark.parametrize("command", COMMANDS)
def test_the_help_of_a_command_has_its_own_arguments(capsys, command):
    usage, _, rest = output_of(capsys, command, "--help").partition("\n\n")
    assert usage.startswith(f"usage: libevrpc {command} ")
    assert usage != f"usage: libevrpc {command} [-h]"
    assert rest
