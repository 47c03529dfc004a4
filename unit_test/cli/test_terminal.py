"""Progress bars and `status --watch`, on a terminal and in a pipe."""

import json
import os
import re
import select
import signal
import socket
import sys
from collections.abc import Iterator
from contextlib import redirect_stderr, redirect_stdout
from typing import Any, TextIO
from unittest.mock import Mock

import pytest

from libevrpc import RpcError, StatusCode
from libevrpc.cli.output import print_table
from libevrpc.cli.progress import progress
from libevrpc.gen.center_pb2 import StatusResponse
from unit_test.cli.test_program import END_S, START_S, start
from unit_test.support.net import dead_address

pytestmark = pytest.mark.live


@pytest.fixture
def terminal(monkeypatch: Any) -> Iterator[tuple[int, TextIO]]:
    """Give the screen's end and the program's end of a terminal."""
    monkeypatch.setenv("TERM", "xterm")
    screen, own = os.openpty()
    with open(own, "w") as stream:
        yield screen, stream
    os.close(screen)


def read_until(screen: int, wanted: str) -> str:
    shown = b""
    while not shown.endswith(wanted.encode()):
        assert select.select([screen], [], [], START_S)[0], shown
        byte = os.read(screen, 1)
        assert byte, shown
        shown += byte
    return shown.decode()


def test_a_bar_is_drawn_and_erased(terminal: Any, capsys: Any) -> None:
    screen, stream = terminal
    with redirect_stderr(stream), progress("work", lambda: 0.5):
        assert read_until(screen, "]") == f"\rwork  50% [{'#' * 15:<30}]"
    read_until(screen, "\r\x1b[K")
    with progress("work", lambda: 0.5):
        pass
    assert capsys.readouterr() == ("", "")


def test_a_narrow_terminal_loses_no_text_of_a_table(capsys: Any, monkeypatch: Any) -> None:
    monkeypatch.setenv("COLUMNS", "30")
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    cell = f"[red]:smile:{'host.' * 10}example:8899"
    print_table("[b]title", ["[/head]"], [[cell]])
    shown = re.sub(r"\x1b\[[\d;]*m|[\s─]", "", capsys.readouterr().out)
    assert shown == f"[b]title[/head]{cell}"


def test_a_watch_outlasts_an_outage(run: Any, terminal: Any, monkeypatch: Any) -> None:
    def watch(*words: str) -> str:
        down = RpcError(StatusCode.UNAVAILABLE, "down\x1b[2J")
        answers = [StatusResponse(id=1), down, StatusResponse(id=2), KeyboardInterrupt]
        monkeypatch.setattr("libevrpc.cli.commands.status.ask_status", Mock(side_effect=answers))
        done = run("status", "--watch", dead_address(), "--interval", "0.001", *words)
        assert done.status == 0
        assert "\x1b" not in done.out
        return done.out

    assert "no status: down\\x1b[2J" in watch()
    assert len(watch("--check").splitlines()) == 3
    assert [json.loads(each).get("id") for each in watch("--json").splitlines()] == [1, None, 2]
    screen, stream = terminal
    with redirect_stdout(stream):
        watch()
    assert read_until(screen, "center 2").count("\x1b[H\x1b[J") == 3


@pytest.mark.slow
def test_a_watch_flushes_its_pipe_and_ends_on_ctrl_c() -> None:
    with start("status", dead_address(), "--interval", "600") as program:
        try:
            read_until(program.stdout.fileno(), "no status")
        finally:
            program.send_signal(signal.SIGINT)
        assert (program.communicate(timeout=END_S)[1], program.returncode) == ("", 0)


@pytest.mark.slow
def test_ctrl_c_does_not_wait_for_a_silent_server() -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        silent.settimeout(START_S)
        address = f"127.0.0.1:{silent.getsockname()[1]}"
        with start("health", address, "--timeout", "600") as program, silent.accept()[0]:
            program.send_signal(signal.SIGINT)
            assert program.wait(END_S) == 130
