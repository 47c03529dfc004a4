"""The pages' Python blocks run, and their commands print what the pages show."""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import threading
from pathlib import Path

import psutil
import pytest

from unit_test.support.rpc import wait_until

pytestmark = [pytest.mark.live, pytest.mark.slow]

ROOT = Path(__file__).resolve().parents[2]
BLOCK = re.compile(r"^```(\w*)\n(.*?)^```$", re.DOTALL | re.MULTILINE)
FILE_NAME = re.compile(r"(?:#|//) ([\w.]+)\n")
"""A block that begins with the name of a file is that file."""
NETWORK = f"127.{os.getpid() // 250 % 250 + 1}.{os.getpid() % 250 + 1}."
"""Stands for 127.0.0. on all pages, so that no other program has the ports."""
WAIT_S = 40.0
END = "(end of a command)"


@pytest.mark.parametrize(
    "page",
    [
        "async",
        "grpc",
        "grpcio-channel",
        "grpcio-server",
        "guide",
        "interceptors",
        "lars",
        "migrating",
        "services",
        "serving",
        "streaming",
        "testing",
    ],
)
def test_python_blocks_are_one_program(page: str, tmp_path: Path) -> None:
    text = (ROOT / "docs" / f"{page}.md").read_text()
    code = "\n".join(block for language, block in BLOCK.findall(text) if language == "python")
    done = subprocess.run(
        [sys.executable, "-c", code],
        cwd=ROOT,
        env={**os.environ, "PYTHONPATH": str(ROOT), "TMPDIR": str(tmp_path)},
        capture_output=True,
        text=True,
        timeout=WAIT_S,
        check=False,
    )
    assert done.returncode == 0, done.stderr


class Terminal:
    """A shell in which the commands of a page are typed."""

    def __init__(self, folder: Path, log: Path) -> None:
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        own = {"PATH": path, "PYTHONPATH": str(ROOT), "XDG_STATE_HOME": str(log / "state")}
        own["LIBEVRPC_SERVER_LISTEN"] = self.address = f"{NETWORK}1:9998"
        for name, port in (("ROUTES", 7778), ("REPORTER", 7779)):
            own[f"LIBEVRPC_{name}_LISTEN"] = own[f"LIBEVRPC_AGENT_{name}"] = f"{NETWORK}1:{port}"
        own["LIBEVRPC_AGENT_LISTEN"] = f"{NETWORK}1:8888"
        self._out = log / "out"
        with self._out.open("w") as out, (log / "errors").open("w") as errors:
            self._shell = subprocess.Popen(
                ["bash", "--norc"],
                cwd=folder,
                env={**os.environ, **own},
                stdin=subprocess.PIPE,
                stdout=out,
                stderr=errors,
                text=True,
            )
        self._type("set -m")  # jobs, as in a terminal

    def _type(self, line: str) -> None:
        assert self._shell.stdin is not None
        self._shell.stdin.write(f"{line}\n")
        self._shell.stdin.flush()

    def run(self, command: str, output: str) -> None:
        """Type a command and wait for its output; `...` stands for anything."""
        begin, pause, printed = len(self._out.read_text()), threading.Event(), ""
        background = command.endswith("&")
        self._type(command if background else f"{command}\necho '{END}'")
        if background and not output:
            wait_until(self._accepts, WAIT_S)
        for _ in range(int(WAIT_S / 0.02)):
            printed = self._out.read_text()[begin:]
            if printed.count("\n") >= output.count("\n") if background else END in printed:
                break
            pause.wait(0.02)
        printed, output = printed.partition(END)[0].rstrip(), output.rstrip()
        wanted = re.compile(re.escape(output).replace(re.escape("..."), ".*"))
        assert wanted.fullmatch(printed), f"{command}\nprinted {printed!r}\ninstead of {output!r}"

    def _accepts(self) -> bool:
        host, _, port = self.address.rpartition(":")
        with contextlib.suppress(OSError):
            socket.create_connection((host, int(port)), timeout=1.0).close()
            return True
        return False

    def close(self) -> None:
        """End all that was started here."""
        started = psutil.Process(self._shell.pid).children(recursive=True)
        for process in started:
            with contextlib.suppress(psutil.NoSuchProcess):
                process.send_signal(signal.SIGKILL)
        self._shell.communicate()


@pytest.mark.skipif(not all(map(shutil.which, ("bash", "curl"))), reason="needs bash and curl")
@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    "page", ["README.md", "docs/tutorial.md", "docs/guide.md", "docs/lars.md", "docs/languages.md"]
)
def test_commands_print_what_the_page_shows(page: str, tmp_path: Path) -> None:
    text = (ROOT / page).read_text().replace("127.0.0.", NETWORK)
    folder, log = tmp_path / "folder", tmp_path / "log"
    folder.mkdir()
    log.mkdir()
    ran = 0
    terminal = Terminal(ROOT if page in ("docs/guide.md", "docs/lars.md") else folder, log)
    try:
        for language, block in BLOCK.findall(text):
            if name := FILE_NAME.match(block):
                (folder / name[1]).write_text(block)
            if language == "console":
                for command, output in re.findall(r"^\$ (.*)\n((?:(?!\$ ).*\n)*)", block, re.M):
                    terminal.run(command, output)
                    ran += 1
    finally:
        terminal.close()
    assert ran
