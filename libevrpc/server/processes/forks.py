"""Make a process that a handler forks an ordinary one, which does none of the server's work."""

import contextlib
import logging
import os
import signal
import sys
import threading
import warnings
from typing import NoReturn

from libevrpc.call.scope import current_scope
from libevrpc.observe.failures import get_logger
from libevrpc.observe.oneline import visible
from libevrpc.system import system

log = get_logger(__name__)

_DEFAULTS = {signal.SIGTERM: signal.SIG_DFL, signal.SIGINT: signal.default_int_handler}
_resets = False
_masks: dict[int, set[int | signal.Signals]] = {}
"""The earlier signal mask of each thread that is forking."""


def reset_signals_in_children(wanted: bool) -> None:
    """Set whether all forked children get default signal handling, and not only a handler's."""
    global _resets
    _resets = wanted


def _before_fork() -> None:
    # A signal that reached the child before the reset would be lost: Python discards the pending
    # signals of a new child (_PySignal_AfterFork). A blocked one waits in the kernel.
    if _resets or current_scope() is not None:
        _masks[threading.get_ident()] = signal.pthread_sigmask(signal.SIG_BLOCK, _DEFAULTS)


def _restore_mask() -> None:
    if (mask := _masks.pop(threading.get_ident(), None)) is not None:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _in_child() -> None:
    if threading.get_ident() in _masks:
        reset_signals_in_children(False)  # the child may install handlers for its own children
        signal.set_wakeup_fd(-1)
        for number, handler in _DEFAULTS.items():
            signal.signal(number, handler)  # type: ignore[arg-type]
    _restore_mask()
    _masks.clear()


system.after_fork(_in_child, before=_before_fork, after_in_parent=_restore_mask)


def fork_quietly() -> int:
    """Call `os.fork` without its warning about other threads, which the caller has checked."""
    flush_output()  # or both processes would write what is buffered
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)
        return os.fork()


def end_child(outcome: object) -> NoReturn:
    """End a forked child that has left its handler with this result or exception.

    Its thread would otherwise go on with the calls of the parent, which would then run twice.
    """
    status = 0
    try:
        if isinstance(outcome, SystemExit) and isinstance(outcome.code, int | None):
            status = (outcome.code or 0) & 0xFF
        elif isinstance(outcome, SystemExit):  # Python prints the text, too
            status = 1
            sys.stderr.write(visible(str(outcome.code)) + "\n")
        elif isinstance(outcome, BaseException):
            status = 1
            log.error("forked child of a handler failed pid=%d", os.getpid(), exc_info=outcome)
        for thread in threading.enumerate():
            if not thread.daemon and thread is not threading.current_thread():
                thread.join()
    finally:
        exit_now(status)


def exit_now(status: int) -> NoReturn:
    """Flush logs and output, and end a forked child without its parent's exit functions."""
    try:
        logging.shutdown()
        flush_output()
    finally:
        os._exit(status)


def flush_output() -> None:
    """Write what is buffered for standard output and standard error."""
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(AttributeError, OSError, ValueError):  # there is none, or closed
            stream.flush()
