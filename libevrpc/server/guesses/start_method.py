"""Guesses from the imported program whether `libevrpc serve` may fork it."""

from __future__ import annotations

import contextlib
import os
import signal
from collections.abc import Collection

from libevrpc.server.processes import fork_safety
from libevrpc.server.processes.forks import fork_quietly


def why_fork_is_unsafe(idle_threads: Collection[int]) -> str:
    """Return why forked children could hang or give wrong results; empty if nothing shows that.

    Args:
        idle_threads: see `Libraries`.
    """
    if reason := fork_safety.why_fork_is_refused():
        return reason
    if fork_safety.process_pools():
        return "forked processes would share the program's process pool"
    if names := lost_native_threads(idle_threads):
        return f"a fork would lose the threads of a library such as PyTorch or OpenMP ({names})"
    return ""


def lost_native_threads(idle_threads: Collection[int]) -> str:
    """Make a trial fork if there are native threads; return the result of `outliving_fork`."""
    if threads := fork_safety.native_threads().difference(idle_threads):
        if not (pid := fork_quietly()):
            os._exit(0)
        with contextlib.suppress(ProcessLookupError, ChildProcessError):  # SIGCHLD is ignored
            os.kill(pid, signal.SIGKILL)  # It may hang in a handler of the fork.
            os.waitpid(pid, 0)
    return fork_safety.outliving_fork(threads)
