"""The context variables that tie code to a call, and that a new thread does not inherit.

With `sys.flags.thread_inherit_context`, the default of free-threaded Python, a thread starts in a
copy of its starter's context. A shared pool's thread would then send the metadata and the deadline
of the call that happened to start it with the work of all other callers.
"""

import sys
import threading
from collections.abc import Callable
from contextvars import Context, ContextVar, copy_context
from functools import wraps
from typing import Any

_variables: list[ContextVar[Any]] = []
_other_clearers: dict[Callable[[], object], None] = {}


def call_variable(name: str) -> ContextVar[Any]:
    """Return a context variable that is None by default and in each new thread. At import time."""
    if not _variables and sys.flags.thread_inherit_context:
        # Only the start can leave the variables out. Later, nothing distinguishes the thread's own
        # context, or a copy of that, from a copy that the program has passed to the thread.
        threading.Thread.start = _without_call(threading.Thread.start)  # type: ignore[method-assign]
    _variables.append(ContextVar(name, default=None))
    return _variables[-1]


def clear_in_new_threads(clear: Callable[[], object]) -> None:
    """Have a function remove a library's copy of a call's metadata from a new thread's context."""
    _other_clearers[clear] = None


def _context_outside_call() -> Context:
    context = copy_context()
    for variable in _variables:
        context.run(variable.set, None)
    for clear in list(_other_clearers):
        context.run(clear)
    return context


def _without_call(start: Callable[..., None]) -> Callable[..., None]:
    @wraps(start)
    def start_outside_call(thread: Any) -> None:
        # `start` keeps a context that is set. It must itself run in the caller's, since
        # OpenTelemetry's instrumentation of threads wraps it too, to pass a span on deliberately.
        is_in_call = any(variable.get() is not None for variable in _variables)
        if is_in_call and getattr(thread, "_context", True) is None:
            thread._context = _context_outside_call()  # noqa: SLF001
        start(thread)

    return start_outside_call
