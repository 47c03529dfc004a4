"""The program as a process: exit statuses, signals, a reader that goes away."""

import json
import os
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from libevrpc import RpcServer
from libevrpc.cli.output import print_json
from unit_test.support.rpc import wait_until

pytestmark = pytest.mark.live

START_S = 30.0
"""Longest until a program that has been started does what it shall."""
END_S = 20.0

# A shell's background jobs ignore SIGINT, and so would what they start.
HEEDING = (
    "import signal, sys; signal.signal(signal.SIGINT, signal.default_int_handler);"
    "from libevrpc.cli.main import main; sys.exit(main())"
)


def start(*words: str, stdout: int = subprocess.PIPE) -> subprocess.Popen[str]:
    return subprocess.Popen(
        [sys.executable, "-c", HEEDING, *words],
        stdout=stdout,
        stderr=subprocess.PIPE,
        text=True,
    )


@pytest.mark.slow
def test_the_module_runs_as_a_program(serving: Any) -> None:
    words = [sys.executable, "-m", "libevrpc.cli", "call", serving.address, "EchoService/Echo"]
    done = subprocess.run(words, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")
    assert json.loads(done.stdout) == {"response": ""}
    words[-1] = "EchoService/Nope"
    done = subprocess.run(words, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout, len(done.stderr.splitlines())) == (1, "", 1)


@pytest.mark.slow
def test_an_interrupted_call_ends_with_status_130(serving: Any) -> None:
    with start("call", serving.address, "EchoService/Echo", "-d", '{"request": "hold"}') as program:
        assert serving.handler.entered.wait(START_S)
        program.send_signal(signal.SIGINT)
        out, err = program.communicate(timeout=END_S)
    assert (program.returncode, out, err) == (130, "", "libevrpc: interrupted\n")


@pytest.mark.slow
def test_an_interrupted_measurement_prints_its_figures(serving: Any) -> None:
    words = ("bench", serving.address, "EchoService/Echo", "-z", "60", "-c", "3", "--json")
    with start(*words) as program:
        wait_until(lambda: len(serving.handler.calls) > 100, START_S)
        program.send_signal(signal.SIGINT)
        out, err = program.communicate(timeout=END_S)
    assert (program.returncode, err) == (130, "interrupted\n")
    assert json.loads(out)["calls"] > 90
    assert json.loads(out)["failed"] == 0


@pytest.mark.slow
def test_a_closed_output_causes_no_traceback(serving: Any) -> None:
    read_fd, write_fd = os.pipe()
    os.close(read_fd)  # before the program can have written anything
    try:
        program = start("list", serving.address, stdout=write_fd)
    finally:
        os.close(write_fd)
    with program:
        assert program.stderr is not None
        assert program.stderr.read() == ""
    assert program.returncode == 1


def test_json_is_dropped_quietly_without_a_standard_output(monkeypatch, capsys):
    with monkeypatch.context() as patch:
        patch.setattr(sys, "stdout", None)  # as after `>&-` in a shell
        print_json({"name": "é"})
    assert capsys.readouterr() == ("", "")


class Tricky:
    """Replies with what a terminal would act on, or could not show."""

    def ok(self, text: str) -> str:
        return text

    def fail(self, text: str) -> None:
        raise ValueError(text)


@pytest.mark.slow
@pytest.mark.parametrize("encoding", ["utf-8", "ascii"])
def test_control_characters_of_a_server_are_escaped(encoding: str) -> None:
    text = "grüße\x1b[2J\x9b1m\u202e中"
    server = RpcServer("127.0.0.1:0", debug_errors=True)
    server.add_object(Tricky())
    environ = os.environ | {"PYTHONIOENCODING": encoding}
    with server:
        words = ("-m", "libevrpc.cli", "call", server.address, "-d", json.dumps([text]))
        done = [
            subprocess.run([sys.executable, *words, method], env=environ, capture_output=True)
            for method in ("Tricky.ok", "Tricky.fail")
        ]
    assert [each.returncode for each in done] == [0, 1]
    printed = (done[0].stdout + done[1].stderr).decode(encoding)
    assert not {"\x1b", "\x9b", "\u202e"}.intersection(printed)
    assert json.loads(done[0].stdout.decode(encoding)) == text
    assert ("grüße" in printed) == (encoding == "utf-8")
    assert "\\x1b[2J" in done[1].stderr.decode(encoding)


@pytest.mark.slow
def test_a_center_starts_where_a_folder_hides_its_package(tmp_path: Path) -> None:
    (tmp_path / "center").mkdir()
    (tmp_path / "center" / "__init__.py").write_text("raise SystemExit('not that center')")
    program = str(Path(sys.executable).with_name("libevrpc"))
    done = subprocess.run([program, "center", "--id", "x"], cwd=tmp_path, capture_output=True)
    assert done.returncode == 2
    assert b"invalid int value: 'x'; see libevrpc center --help" in done.stderr
