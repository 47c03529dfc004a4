"""`StartWatch`: logs the start of a server if that takes long."""

import contextlib
import logging
import threading
from collections.abc import Iterator

from libevrpc.clock import monotonic_s

log = logging.getLogger(__name__)

FIRST_WARNING_S = 10.0
"""The time doubles after each warning, since a model may rightly take minutes."""


class StartWatch:
    """Adds up the time of the steps of one start, and logs a warning now and then."""

    def __init__(self) -> None:
        self._spent_s = 0.0
        self._due_s = FIRST_WARNING_S

    @contextlib.contextmanager
    def step(self, text: str) -> Iterator[None]:
        """Count the block as a step; its `text` completes "still starting: "."""

        def watch() -> None:
            while not done.wait(max(0.0, began_s + self._due_s - monotonic_s())):
                log.warning("still starting after %g s: %s", self._due_s, text)
                self._due_s *= 2.0

        began_s = monotonic_s() - self._spent_s
        done = threading.Event()
        thread = threading.Thread(target=watch, name="libevrpc-starting", daemon=True)
        with contextlib.suppress(RuntimeError):  # The start goes on without a thread for its log.
            thread.start()
        try:
            yield
        finally:
            done.set()
            if thread.is_alive():
                thread.join()
            self._spent_s = monotonic_s() - began_s
