"""`LabelledLog`: the output of several processes, merged line by line on standard error."""

from __future__ import annotations

import contextlib
import os
import sys
import threading
from collections.abc import Callable, Sequence
from typing import IO

from libevrpc.cli.output import can_redraw

OWN_LABEL = "dev"
CENTER_LABEL = "center"
_LINE_BYTES_MAX = 64 * 1024
"""A longer line is shown in parts."""
_HELD_LINES_MAX = 1000
"""With more lines, the log is shown without waiting for `release`."""
_COLOURS = 36, 33, 32, 35, 34
"""Cyan, yellow, green, magenta and blue (ECMA-48, SGR)."""


class LabelledLog:
    """Prints each line after the label of its source. Thread-safe.

    It holds the lines back until `release`, so that the command's result comes first.
    """

    def __init__(self, labels: Sequence[str]) -> None:
        labels = [OWN_LABEL, CENTER_LABEL, *labels]
        width = max(map(len, labels))
        self._prefixes = {label: f"{label:{width}} |" for label in labels}
        if can_redraw(sys.stderr) and os.name == "posix" and not os.environ.get("NO_COLOR"):
            for place, label in enumerate(labels):
                colour = _COLOURS[place % len(_COLOURS)]
                self._prefixes[label] = f"\x1b[{colour}m{self._prefixes[label]}\x1b[0m"
        self._lock = threading.RLock()
        self._held: list[str] | None = []
        self._is_closed = False
        self._open_label = ""  # of the last line, if that is unfinished

    def write(self, label: str, line: str, ends: bool = True) -> None:
        """Add one line; unless it `ends`, the next text with this label continues it."""
        with self._lock:
            text = line + "\n" * ends
            if label != self._open_label:
                text = "\n" * bool(self._open_label) + f"{self._prefixes[label]} {text}"
            self._open_label = "" if ends else label
            if self._held is None:
                self._print(text)
                return
            self._held.append(text)
            if len(self._held) > _HELD_LINES_MAX or not ends:  # A prompt waits for its answer.
                self.release()

    def release(self) -> None:
        """Print the lines that were held back, and all further ones at once."""
        with self._lock:
            held, self._held = self._held, None
            self._print("".join(held or ()))

    def close(self) -> None:
        """Print nothing more, not even the lines that are held back."""
        with self._lock:
            self._is_closed = True

    def _print(self, text: str) -> None:
        # The processes would block if their output were no longer read, so errors are ignored.
        with contextlib.suppress(OSError):
            if not self._is_closed:
                print(text, end="", file=sys.stderr, flush=True)


class LineReader:
    """Passes on each line of a pipe from a thread of its own, and closes the pipe at its end.

    Args:
        on_text: gets a line, or a part of one, and whether the line ends with it.
    """

    def __init__(self, pipe: IO[bytes], on_text: Callable[[str, bool], object]) -> None:
        self._on_text = on_text
        self._lock = threading.Lock()
        self._unfinished = b""
        self._has_waited = False
        self.thread = threading.Thread(
            target=self._read, args=(pipe,), name="libevrpc-output", daemon=True
        )
        self.thread.start()

    def _read(self, pipe: IO[bytes]) -> None:
        with pipe:
            while data := os.read(pipe.fileno(), _LINE_BYTES_MAX):
                with self._lock:
                    *lines, self._unfinished = (self._unfinished + data).split(b"\n")
                    self._has_waited = False
                    for line in lines:
                        self._on_text(_text_of(line), True)
                    if len(self._unfinished) >= _LINE_BYTES_MAX:
                        self._pass_unfinished(True)
        with self._lock:
            self._pass_unfinished(True)

    def show_prompt(self) -> None:
        """Pass on an unfinished line that has not grown since the last call, such as "(Pdb) "."""
        with self._lock:
            if self._has_waited:
                self._pass_unfinished(False)
            self._has_waited = True

    def _pass_unfinished(self, ends: bool) -> None:
        if self._unfinished:
            self._on_text(_text_of(self._unfinished), ends)
            self._unfinished = b""


def _text_of(line: bytes) -> str:
    return line.decode(errors="backslashreplace").rstrip("\r")
