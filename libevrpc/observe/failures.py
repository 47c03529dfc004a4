"""Log the exceptions that a loop or a worker must survive."""

from __future__ import annotations

import contextlib
import logging

__all__ = ["log_failure"]


def log_failure(log: logging.Logger, text: str, *values: object) -> None:
    """Log the exception that is being handled, and never raise.

    Logging runs the program's code too: filters, handlers, and `__repr__` of the values.
    """
    with contextlib.suppress(BaseException):
        log.error(text, *values, exc_info=True, stacklevel=2)  # noqa: LOG014
