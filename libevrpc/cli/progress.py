"""Show a progress bar on standard error, if that is a terminal."""

import os
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from libevrpc.cli.output import can_redraw

REDRAW_S = 0.25
"""Also the delay of the first bar, so that short work shows none."""
_WIDTH = 30


@contextmanager
def progress(label: str, share: Callable[[], float]) -> Iterator[None]:
    """Show a bar during the block. A thread polls `share` (0..1), so the work never draws."""
    if not can_redraw(sys.stderr):
        yield
        return
    ended = threading.Event()

    def draw() -> None:
        line = ""
        while not ended.wait(REDRAW_S):
            done = min(share(), 1.0)
            line = f"{label} {done:4.0%} [{'#' * round(done * _WIDTH):<{_WIDTH}}]"
            columns = os.get_terminal_size(sys.stderr.fileno()).columns or 80
            # A line that wraps could not be overwritten.
            print(f"\r{line[: columns - 1]}", end="", file=sys.stderr, flush=True)
        if line:
            print("\r\x1b[K", end="", file=sys.stderr, flush=True)

    thread = threading.Thread(target=draw, name="libevrpc-progress", daemon=True)
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join()
