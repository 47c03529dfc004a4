"""Follow a page of the manual as a reader does: save its files, type its commands, run its code.

* A block whose first line is a comment with a file's name is saved as that file.
* Each command of a `console` block is typed into one shell, and must print what follows it.
* The other `python` blocks of a page form one program, which runs after the commands.
"""

import ast
import contextlib
import itertools
import os
import re
import subprocess
import sys
import threading
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import psutil

from libevrpc.clock import monotonic_s

ROOT = Path(__file__).resolve().parents[2]
TUTORIAL = [f"docs/tutorial/{name}.md" for name in ("first-service", "cluster", "protobuf")]
"""These pages continue each other, in one folder."""

BLOCK = re.compile(r"^```(\w*)\n(.*?)^```$", re.DOTALL | re.MULTILINE)
FILE_NAME = re.compile(r"(?:#|//) ([\w./-]+)\n")
COMMAND = re.compile(r"^\$ ((?:.*\\\n)*.*)\n((?:(?!\$ ).*\n)*)", re.MULTILINE)
END = re.compile(r"\(the command ended with (\d+)\)\n")
NETWORK = f"127.{os.getpid() // 250 % 250 + 1}.{os.getpid() % 250 + 1}."
"""Stands for 127.0.0. on all pages, so that no other program has the ports."""
DEV = re.compile(r"^(\$ libevrpc dev\b)", re.MULTILINE)
"""This command names no address, so it gets one."""
WAIT_S = 40.0


@dataclass(frozen=True)
class Block:
    language: str
    text: str

    @property
    def file_name(self) -> str:
        found = FILE_NAME.match(self.text)
        return found[1] if found else ""


def blocks_of(text: str) -> list[Block]:
    return list(itertools.starmap(Block, BLOCK.findall(text)))


def matches(shown: str, printed: str) -> bool:
    """Compare outputs; `...` stands for any part of a line, or alone for any number of lines."""
    pattern = "".join(
        r"(?:.*\n)*" if line == "..." else re.escape(line).replace(r"\.\.\.", ".*") + r" *\n"
        for line in shown.rstrip().splitlines()
    )
    return bool(re.fullmatch(pattern, "".join(f"{x}\n" for x in printed.rstrip().splitlines())))


def expecting_errors(program: str) -> str:
    """Make a `try` fail if it raises nothing, where its handler asserts what was raised."""
    tree = ast.parse(program)
    for node in ast.walk(tree):
        handlers = node.handlers if isinstance(node, ast.Try) else []
        if any(isinstance(each, ast.Assert) for handler in handlers for each in handler.body):
            node.orelse += ast.parse("raise AssertionError('nothing was raised')").body
    return ast.unparse(tree)


class Reader:
    """A shell in an empty folder, with the virtual environment of `python` activated."""

    def __init__(self, home: Path, python: Path = Path(sys.executable)) -> None:
        self.folder = home / "folder"
        self.folder.mkdir()
        self._out, self._errors = home / "out", home / "errors"
        own = {
            "PATH": f"{python.parent}:{os.environ['PATH']}",
            "PYTHONPATH": "",
            "TMPDIR": str(home),
            "XDG_STATE_HOME": str(home / "state"),
            "LIBEVRPC_AGENT_LISTEN": f"{NETWORK}1:8888",
        }
        for name, port in (("ROUTES", 7778), ("REPORTER", 7779)):
            own[f"LIBEVRPC_{name}_LISTEN"] = own[f"LIBEVRPC_AGENT_{name}"] = f"{NETWORK}1:{port}"
        with self._out.open("w") as out, self._errors.open("w") as errors:
            self._shell = subprocess.Popen(
                ["bash", "--norc"],
                cwd=self.folder,
                env=os.environ | own,
                stdin=subprocess.PIPE,
                stdout=out,
                stderr=errors,
                text=True,
            )
        self._type("set -m")  # jobs, as in a terminal

    def follow(self, text: str) -> None:
        """Do all that a page shows."""
        program = ""
        text = DEV.sub(r"\1 --listen 127.0.0.1:0", text)
        for block in blocks_of(text.replace("127.0.0.", NETWORK)):
            if block.file_name:
                path = self.folder / block.file_name
                path.parent.mkdir(exist_ok=True)
                path.write_text(block.text)
            elif block.language == "python":
                program += f"{block.text}\n"
            elif block.language == "console":
                assert block.text.startswith("$ "), f"no command at the start of {block.text!r}"
                for command, output in COMMAND.findall(block.text):
                    self.run(command, output)
        if program:
            (self.folder / "page.py").write_text(expecting_errors(program))
            self.run("python page.py >&2", "")

    def run(self, command: str, shown: str) -> None:
        """Type a command and compare its output. Only a command that shows its errors may fail."""
        background = command.endswith("&")
        begin, printed, ended = len(self._out.read_text()), "", None
        self._type(command if background else f'{command}; echo "(the command ended with $?)"')
        for printed in self._outputs(begin):
            # An unbuffered `print` writes its line break apart from its text.
            is_whole = printed.endswith("\n") or not printed
            if (
                is_whole and matches(shown, printed)
                if background
                else (ended := END.search(printed))
            ):
                break
        printed = END.sub("", printed)
        report = f"{command}\nprinted {printed!r}\ninstead of {shown!r}\n{self._errors.read_text()}"
        assert matches(shown, printed), report
        if not background:
            assert ended, f"no end: {report}"
            assert ended[1] == "0" or command.endswith("2>&1"), f"status {ended[1]}: {report}"

    def close(self) -> None:
        """End all that was started here."""
        shell = psutil.Process(self._shell.pid)
        shell.suspend()  # a loop of the shell would start further programs
        for process in (*shell.children(recursive=True), shell):
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()
        self._shell.communicate()

    def _type(self, line: str) -> None:
        print(line, file=self._shell.stdin, flush=True)

    def _outputs(self, begin: int) -> Iterator[str]:
        deadline_s, pause = monotonic_s() + WAIT_S, threading.Event()
        while monotonic_s() < deadline_s:
            yield self._out.read_text()[begin:]
            pause.wait(0.02)
