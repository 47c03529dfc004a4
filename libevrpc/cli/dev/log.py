"""`LabelledLog`: the output of several processes, merged line by line on standard error."""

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


def read_lines(pipe: IO[bytes], on_line: Callable[[str, bool], object]) -> threading.Thread:
    """Start a thread that passes on each line of a pipe, and closes the pipe at its end.

    A text that ends with a space may be a prompt such as "(Pdb) ", so it does not wait for the end
    of its line. The second argument of `on_line` is then False.
    """

    def pass_on(line: bytes, ends: bool) -> None:
        on_line(line.decode(errors="backslashreplace").rstrip("\r"), ends)

    def read() -> None:
        rest = b""
        with pipe:
            while data := os.read(pipe.fileno(), _LINE_BYTES_MAX):
                *lines, rest = (rest + data).split(b"\n")
                for line in lines:
                    pass_on(line, True)
                if rest.endswith(b" ") or len(rest) >= _LINE_BYTES_MAX:
                    pass_on(rest, False)
                    rest = b""
        if rest:
            pass_on(rest, True)

    thread = threading.Thread(target=read, name="libevrpc-output", daemon=True)
    thread.start()
    return thread
