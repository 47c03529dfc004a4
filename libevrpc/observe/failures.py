"""Log failures safely: without raising, and without a peer's control characters."""

import contextlib
import logging
from traceback import TracebackException, format_exception_only
from typing import Any
from unicodedata import category

from libevrpc.observe.oneline import one_line, visible

REPEAT_MARK = "libevrpc_repeat"
"""The attribute of a record whose traceback has just been logged; see `server.calls.repeats`."""


def log_failure(
    log: logging.Logger, text: str, *values: object, error: BaseException | None = None
) -> None:
    """Log `error`, or the exception that is being handled, and never raise.

    Logging runs the program's code too: filters, handlers, and `__repr__` of the values.
    """
    with contextlib.suppress(BaseException):
        log.error(text, *values, exc_info=True if error is None else error, stacklevel=2)


def get_logger(name: str) -> logging.Logger:
    """Return a logger for messages and exceptions that may have a peer's text."""
    log = logging.getLogger(name)
    log.addFilter(escape_traceback)
    return log


def is_no_repeat(record: logging.LogRecord) -> bool:
    """Return False for a failure that is reported as a count. A filter for handlers."""
    return not getattr(record, REPEAT_MARK, False)


def escape_traceback(record: logging.LogRecord) -> bool:
    """Escape the control characters in a record's message and traceback. A filter for loggers.

    Both may have text from a request, which must neither begin a line nor control a terminal.
    The filter never raises, since `logging` would pass the exception to the code that logs.
    A repeat gets one line in place of its traceback, and keeps its `exc_info`.
    """
    with contextlib.suppress(Exception):  # the handler reports arguments that cannot be formatted
        if not (message := record.getMessage()).isprintable():
            record.msg, record.args = "".join(map(_shown, message)), ()
    if record.exc_info:
        try:
            if is_no_repeat(record):
                record.exc_text = _formatted(*record.exc_info)
            else:
                text = "".join(format_exception_only(record.exc_info[1]))
                record.exc_text = one_line(text.removesuffix("\n"))
        except Exception:  # noqa: BLE001 - the attributes of an exception may raise anything
            record.exc_text = visible(f"The traceback of {record.exc_info[0]} cannot be printed")
    return True


def _shown(character: str) -> str:
    """Escape a character unless it is printable, a tab or a space of any script."""
    return character if character == "\t" or category(character) == "Zs" else visible(character)


def _formatted(*exc_info: Any) -> str:
    """Return a traceback in which each exception takes one line, with its text and its notes."""
    whole = TracebackException(*exc_info, compact=True)
    waiting: list[Any] = [whole]
    for each in waiting:
        waiting += filter(None, (each.__cause__, each.__context__, *(each.exceptions or ())))
        line = _escaped("".join(each.format_exception_only()).removesuffix("\n")) + "\n"
        # A subclass would not do: `traceback` makes the objects for causes and members itself.
        each.format_exception_only = lambda line=line, **_: [line]
        for frame in each.stack:  # template engines compile code under the name of the template
            frame.filename, frame.name = visible(frame.filename), visible(frame.name)
    lines = "".join(whole.format()).removesuffix("\n").split("\n")
    return "\n".join(map(_escaped, lines))


def _escaped(text: str) -> str:
    return visible(text.replace("\t", "    "))
