"""Saves the values of a server before its process ends, and lets no loss end with status 0."""

import atexit
import contextlib
import functools
import logging
import signal
import sys
import threading
from typing import Any

from libevrpc.errors import RpcError, StatusCode
from libevrpc.server.processes.forks import exit_now
from libevrpc.server.state import PublicServer
from libevrpc.system import system

log = logging.getLogger(__name__)

_LOST = "the server has stopped, but %s"

losses: dict[PublicServer, str] = {}
"""The servers that own keys, each with what it has lost. Until its stop has saved the values, they
count as lost. An entry goes when the stop has lost nothing, or when its loss is reported."""
system.after_fork(losses.clear)


def watch(server: PublicServer) -> None:
    """Stop a server at the end of the program, and before SIGHUP or SIGTERM kills the process."""
    losses[server] = "it has not finished saving its values"
    atexit.unregister(_at_exit)
    atexit.register(_at_exit)  # The newest runs first, so saves precede the program's clean-up.
    _precede_thread_pools()
    _replace_handlers(signal.SIG_DFL, _on_signal)


def raise_loss(server: PublicServer) -> None:
    """Raise the loss of a stopped server, once, if the exception would end the program.

    A loss that is not raised sets the exit status instead.
    """
    if _is_main_program() and server.wait(0.0):
        loss = losses.pop(server, "")
        if not losses:
            _replace_handlers(_on_signal, signal.SIG_DFL)
        if loss:
            raise RpcError(StatusCode.DATA_LOSS, _LOST % loss)


def _is_main_program() -> bool:
    main = threading.main_thread()
    return threading.current_thread() is main and main.is_alive()  # In `atexit`, it has ended.


def _replace_handlers(old: Any, new: Any) -> None:
    for number in signal.Signals if _is_main_program() else ():
        if number.name in ("SIGHUP", "SIGTERM") and signal.getsignal(number) == old:
            signal.signal(number, new)


def _on_signal(number: int, _: object) -> None:
    """Stop the servers, and then end the process as the signal would have."""
    if all(each.wait(0.0) for each in list(losses)):
        signal.signal(number, signal.SIG_DFL)
        signal.raise_signal(number)
    else:
        _stop_all(128 + number)  # the status by which shells report a signal


def _stop_all(exit_status: int = 0) -> threading.Thread:
    """Stop the servers on a new thread: the main one may run the asyncio loop or hold a lock."""

    def stop() -> None:
        for server in reversed(list(losses)):
            server.stop()
        if exit_status:  # A repeated signal could miss a main thread that is going to sleep.
            exit_now(exit_status)

    thread = threading.Thread(target=stop, name="libevrpc-stop", daemon=True)
    thread.start()  # Python refuses new threads only after the exit functions (`Py_FinalizeEx`).
    return thread


@functools.cache
def _precede_thread_pools() -> None:
    """Save before Python closes all thread pools, which `asyncio.to_thread` and DNS look-ups use.

    Python does that before it waits for the program's threads. If one of those still runs, it may
    need the servers, so they then stop only in `_at_exit`.
    """

    def stop_if_unused() -> None:
        others = threading.enumerate()[1:]
        if losses and all(each.daemon or each in _threads_queues for each in others):
            _stop_all().join()

    with contextlib.suppress(RuntimeError):  # The exit has begun.
        from concurrent.futures.thread import _threads_queues  # This registers the pools' end.

        threading._register_atexit(stop_if_unused)  # type: ignore[attr-defined]  # noqa: SLF001


def _at_exit() -> None:
    try:
        if losses:
            _stop_all().join()
    finally:
        for loss in list(losses.values()):
            log.error(_LOST, loss)
            sys.stderr = _FailingExit(sys.stderr)


class _FailingExit:
    """A stream whose last flush fails, so that Python exits with status 120; see `sys.exit`.

    An exit function has no other way to set the status. `os._exit` would skip the remaining exit
    functions, and lose the buffers of open files.
    """

    def __init__(self, stream: Any) -> None:
        self._stream = stream

    def __getattr__(self, name: str) -> Any:
        if name == "flush" and sys.is_finalizing():
            raise OSError("values are lost")
        return getattr(self._stream, name)
