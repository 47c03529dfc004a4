"""Log the failures that a loop or a worker must survive: exceptions, and unusable frames."""

from __future__ import annotations

import contextlib
import logging

__all__ = ["DroppedFrames", "log_failure"]

_WARN_EVERY_S = 10.0


def log_failure(log: logging.Logger, text: str, *values: object) -> None:
    """Log the exception that is being handled, and never raise.

    Logging runs the program's code too: filters, handlers, and `__repr__` of the values.
    """
    with contextlib.suppress(BaseException):
        log.error(text, *values, exc_info=True, stacklevel=2)  # noqa: LOG014


class DroppedFrames:
    """Counts the frames that a connection drops, and logs them at a limited rate. One thread."""

    __slots__ = ("_count", "_log", "_next_warning_s", "_peer")

    def __init__(self, log: logging.Logger, peer: str) -> None:
        self._log, self._peer = log, peer
        self._count, self._next_warning_s = 0, 0.0

    def add(self, reason: str, now_s: float) -> None:
        """Count a frame, and log the count if a warning is due."""
        self._count += 1
        if now_s >= self._next_warning_s:
            self._next_warning_s = now_s + _WARN_EVERY_S
            self.flush(reason)

    def flush(self, reason: str) -> None:
        """Log the frames that were dropped since the last warning, if any."""
        count, self._count = self._count, 0
        if count:
            self._log.warning(
                "frames dropped peer=%s count=%d reason=%s", self._peer, count, reason
            )
