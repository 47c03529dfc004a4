"""Work that a resolver must finish even if its program exits without closing the client."""

from __future__ import annotations

import atexit
import contextlib
import os
import threading
from collections.abc import Callable

jobs: set[Callable[[], object]] = set()
"""Each runs at the exit of this process, unless it is discarded before. Any thread."""


def _run_jobs() -> None:
    for job in jobs.copy():
        job()


os.register_at_fork(after_in_child=jobs.clear)
# The jobs need new threads, which Python 3.12 refuses to functions of `atexit`. The private hook
# runs earlier; concurrent.futures uses it too.
with contextlib.suppress(RuntimeError):  # the exit has begun
    getattr(threading, "_register_atexit", atexit.register)(_run_jobs)
