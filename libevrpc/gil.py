"""Whether the threads of this process run Python in parallel.

Free-threaded Python turns its GIL on for good when it imports an extension that needs it
(Python's guide "Python support for free threading").
"""

import os
import sys

IS_FREE_THREADED = "free-threading" in sys.version
"""The interpreter can run without the GIL. That guide names this test."""
TURNED_ON = (
    "a module has turned the GIL back on, so all threads share one core;"
    " to find it, run with PYTHONWARNINGS=error::RuntimeWarning"
)
NO_GRPCIO = ", on a Python with the GIL" if IS_FREE_THREADED else ""
"""Ends the advice to install grpcio, which pip would compile for a free-threaded Python."""


def is_enabled() -> bool:
    """Return True if only one thread at a time runs Python."""
    return not IS_FREE_THREADED or sys._is_gil_enabled()  # noqa: SLF001


def was_turned_on() -> bool:
    """Return True if the GIL is on because of a module, and not because of `PYTHON_GIL=1`."""
    return IS_FREE_THREADED and is_enabled() and sys.flags.gil != 1


def usable_cores() -> int:
    """Return how many cores the threads of this process can keep busy with Python code."""
    return 1 if is_enabled() else os.process_cpu_count() or 1
