"""`Child`: a process that `serve --reload` or `dev` starts, and that ends with them."""

import contextlib
import signal
import subprocess
from collections.abc import Callable, Sequence
from typing import Any

from libevrpc.server.processes.signals import has_stop_signal
from libevrpc.system import system


class Child:
    """A process that stops when its pipe is closed.

    A signal would not do: Ctrl-C reaches the child anyway, and a second signal skips its drain.

    Args:
        before, after: the words of its command, which has the pipe's descriptor between them.
        **options: for `subprocess.Popen`.
    """

    def __init__(self, before: Sequence[str], after: Sequence[str], **options: Any) -> None:
        theirs, self._pipe = system.open_pipe()
        try:
            command = [*before, str(theirs), *after]
            self.process = subprocess.Popen(command, **system.inheriting([theirs]), **options)
        finally:
            system.close_pipe(theirs)

    def ask_to_stop(self) -> None:
        """Let the process begin its stop, unless it has been asked already."""
        if self._pipe >= 0:
            system.close_pipe(self._pipe)
            self._pipe = -1

    def abort(self) -> None:
        """Let a server stop at once. A signal handler may call it."""
        if not system.has_signals:
            self.process.kill()
            return
        for number in (signal.SIGTERM, signal.SIGINT):  # two of one kind might count as one
            self.process.send_signal(number)

    def stop(self, timeout_s: float) -> bool:
        """Stop the process, and kill it after the timeout; return False if that was necessary."""
        self.ask_to_stop()
        with contextlib.suppress(subprocess.TimeoutExpired):
            self.process.wait(timeout_s)
            return True
        self.process.kill()
        self.process.wait()
        return False


def end_with_pipe(descriptor: int, is_stopping: Callable[[], bool]) -> None:
    """In a `Child`, raise SIGTERM when its pipe is closed, unless its server stops anyway."""

    def stop() -> None:
        if not (has_stop_signal() or is_stopping()):
            signal.raise_signal(signal.SIGTERM)

    system.call_when_closed(descriptor, stop)
