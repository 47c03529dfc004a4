"""Logs a step of a server's start that takes long."""

from __future__ import annotations

import contextlib
import logging
import threading
from collections.abc import Iterator

log = logging.getLogger(__name__)

THREAD_NAME = "libevrpc-starting"
FIRST_WARNING_S = 10.0
"""The time doubles after each warning, since a model may rightly take minutes."""


@contextlib.contextmanager
def warning_if_slow(step: str) -> Iterator[None]:
    """Log a warning now and then while the block runs; `step` completes "still starting: "."""

    def watch() -> None:
        waited_s = 0.0
        while not done.wait(pause_s := waited_s or FIRST_WARNING_S):
            waited_s += pause_s
            log.warning("still starting after %g s: %s", waited_s, step)

    done = threading.Event()
    thread = threading.Thread(target=watch, name=THREAD_NAME, daemon=True)
    with contextlib.suppress(RuntimeError):  # The start goes on without a thread for its log.
        thread.start()
    try:
        yield
    finally:
        done.set()
        if thread.is_alive():
            thread.join()
