"""The context variables that tie code to a call, and that a new thread does not inherit.

With `sys.flags.thread_inherit_context`, the default of free-threaded Python, a thread starts in a
copy of its starter's context. A shared pool's thread would then send the metadata and the deadline
of the call that happened to start it with the work of all other callers.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable
from contextvars import ContextVar, copy_context
from functools import wraps
from typing import Any

_variables: list[ContextVar[Any]] = []


def call_variable(name: str) -> ContextVar[Any]:
    """Return a context variable that is None by default and in each new thread. At import time."""
    if not _variables and getattr(sys.flags, "thread_inherit_context", False):
        # Only the start can leave the variables out. Later, nothing distinguishes the thread's own
        # context, or a copy of that, from a copy that the program has passed to the thread.
        threading.Thread.start = _without_variables(threading.Thread.start)  # type: ignore[method-assign]
    _variables.append(ContextVar(name, default=None))
    return _variables[-1]


def _without_variables(start: Callable[..., None]) -> Callable[..., None]:
    def clear_and_start(thread: threading.Thread) -> None:
        for variable in _variables:
            variable.set(None)
        start(thread)

    @wraps(start)
    def start_outside_call(thread: threading.Thread) -> None:
        if all(variable.get() is None for variable in _variables):
            start(thread)
        else:
            copy_context().run(clear_and_start, thread)

    return start_outside_call
