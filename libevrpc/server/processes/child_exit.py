"""Ends a child process: it finishes its own work and files, and none of its parent's.

A spawned child exits as any program does. A forked one cannot: Python would finalise the objects
that it has inherited, and so remove its parent's temporary files or close its parent's sessions.
"""

import atexit
import contextlib
import io
import logging
import sys
import threading
import weakref
from typing import Any, NoReturn

from libevrpc.observe.failures import get_logger
from libevrpc.server.processes.forks import exit_now, flush_output
from libevrpc.server.processes.heap import frozen_count, instances

log = get_logger(__name__)

_ARCHIVES = (("zipfile", "ZipFile"), ("shelve", "Shelf"))
"""These write their index only when they are closed or finalised."""
_BUFFERS = (io.BufferedWriter, io.BufferedRandom)

_inherited: dict[int, Any] = {}
"""The files that were open at the fork, by their ids."""
_frozen_at_fork = 0


def before_fork() -> None:
    """Write what is buffered, or each child would write it again. Note the files as inherited."""
    global _frozen_at_fork
    _inherited.update((id(each), each) for each in instances(_is_file))
    _frozen_at_fork = frozen_count()
    _flush(list(_inherited.values()))


def after_fork_in_parent() -> None:
    """Let the parent free its files as usual."""
    _inherited.clear()


def disown_parent() -> None:
    """Forget the exit functions, finalisers and child processes of the parent. In a new child."""
    atexit._clear()  # noqa: SLF001
    for finaliser in list(weakref.finalize._registry):  # type: ignore[attr-defined]  # noqa: SLF001
        finaliser.atexit = False
    weakref.finalize._registered_with_atexit = False  # type: ignore[attr-defined]  # noqa: SLF001
    if util := sys.modules.get("multiprocessing.util"):
        # Its exit function sends what waits in queues, and skips the finalisers of other processes.
        sys.modules["multiprocessing.process"]._children.clear()  # noqa: SLF001
        atexit.register(util._exit_function)  # noqa: SLF001


def limit_exit(timeout_s: float) -> None:
    """Exit after this time if the process still waits for its threads or its exit functions."""

    def give_up() -> None:
        if in_exit_functions.is_set():
            log.warning("exiting although an exit function or a queue is not finished")
            _close_and_exit(0)
        threads = [each for each in threading.enumerate()[1:] if not each.daemon]
        names = ", ".join(each.name for each in threads)
        log.warning("exiting although threads are not finished: %s", names)
        flush_files()
        _finish(0)

    in_exit_functions = threading.Event()
    atexit.register(in_exit_functions.set)  # atexit runs the newest function first.
    timer = threading.Timer(timeout_s, give_up)
    timer.name = "libevrpc-exit"
    timer.daemon = True
    timer.start()


def flush_files() -> None:
    """Write the buffers of all plain files."""
    _flush([*_inherited.values(), *_own_files()])


def exit_forked(status: int) -> NoReturn:
    """Take the steps of Python's exit, for what this child has made itself."""
    try:
        flush_files()  # A second signal kills the process while it waits.
        threading._shutdown()  # type: ignore[attr-defined]  # noqa: SLF001
    finally:
        _finish(status)


def _finish(status: int) -> NoReturn:
    try:
        atexit._run_exitfuncs()  # noqa: SLF001
    finally:
        _close_and_exit(status)


def _close_and_exit(status: int) -> NoReturn:
    try:
        logging.shutdown()  # Its handlers may write to the files.
        for file in sorted(_own_files(), key=_layer):
            with contextlib.suppress(Exception):  # Python's exit ignores these too.
                file.flush() if file in (sys.stdout, sys.stderr) else file.close()
        _flush(list(_inherited.values()))
    finally:
        exit_now(status)


def _own_files() -> list[Any]:
    """Return the files that this process has opened for writing."""
    found = []
    for file in instances(_is_file, _frozen_at_fork):
        with contextlib.suppress(Exception):  # It is closed, or only partly made.
            is_archive = not isinstance(file, io.IOBase)
            if id(file) not in _inherited and (is_archive or file.writable()):
                found.append(file)
    return found


def _is_file(kind: type) -> bool:
    archives = [getattr(sys.modules.get(module), name, None) for module, name in _ARCHIVES]
    return any(each is io.IOBase.__base__ or each in archives for each in kind.__mro__)


def _layer(file: object) -> int:
    """Order the files so that each is closed before the one that it writes to."""
    if isinstance(file, io.TextIOBase):
        return 0
    if isinstance(file, io.RawIOBase) and type(file).__module__ in ("_io", "socket"):
        return 4
    raw = getattr(file, "raw", file)
    if isinstance(raw, io.RawIOBase) and type(raw).__module__ == "gzip":
        return 3  # A `GzipFile` has such a buffer, and closes it itself.
    if isinstance(file, _BUFFERS) and type(raw) is io.FileIO:
        return 3
    return 1 if isinstance(file, _BUFFERS) or type(file).__module__ == "zipfile" else 2


def _flush(files: list[Any]) -> None:
    """Write the buffers of plain files, and those of C's stdio.

    A compressed file is left alone: its flush would write even if this process has added nothing.
    """
    for file in files:
        with contextlib.suppress(Exception):  # It is closed, or its reader has ended.
            buffer = file.buffer if isinstance(file, io.TextIOWrapper) else file
            if isinstance(buffer, _BUFFERS) and isinstance(buffer.raw, io.FileIO):
                file.flush()
    flush_output()
    with contextlib.suppress(ImportError):  # Python may be built without ctypes.
        import ctypes

        ctypes.CDLL(None).fflush(None)
