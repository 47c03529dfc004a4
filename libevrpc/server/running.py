"""Serve on the main thread until a signal arrives or the server is stopped."""

import contextlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING

from libevrpc.errors import EvrpcError
from libevrpc.net.allocator import owning_process
from libevrpc.server.hooks import StartInterrupted
from libevrpc.server.lifecycle import log
from libevrpc.server.parts import ServerParts
from libevrpc.server.processes.signals import StopSignals
from libevrpc.server.waiting import SignalPipe, waking

if TYPE_CHECKING:
    import asyncio

_MISSED_SIGNAL_S = 2.0
"""How late `run_async` handles a signal that has not woken its loop; see `_woken_by_signals`."""


@dataclass(slots=True)
class _SharedPipe:
    pipe: SignalPipe
    servers: int = 0


_pipes: dict[asyncio.AbstractEventLoop, _SharedPipe] = {}
"""The signal pipe of each loop on which servers run. Main thread only."""


def run_until_signal(parts: ServerParts, started: Callable[[], object] | None) -> None:
    """Start, wait and stop; see `RpcServer.run`."""
    lifecycle = parts.lifecycle
    with (
        StopSignals(lifecycle.abort, on_first=parts.hooks.interrupt) as signals,
        owning_process(parts.server.settings.keep_freed_bytes),
    ):
        if not parts.state.has_started:
            with contextlib.suppress(StartInterrupted):
                parts.server.start()
        try:
            if started is not None and not signals.received:
                started()
            signals.wait(lifecycle.stop_begun)
        finally:
            log.info("stopping")
            parts.server.stop()
    _raise_failure(parts)


def _raise_failure(parts: ServerParts) -> None:
    group = parts.state.group
    if failure := parts.state.failure if group is None else group.failure:
        raise EvrpcError(failure)


async def run_on_loop_until_signal(parts: ServerParts) -> None:
    """Start, wait and stop on the running asyncio loop; see `RpcServer.run_async`."""
    import asyncio

    def interrupt_start() -> None:
        parts.hooks.interrupt()
        loop.call_soon_threadsafe(cancel_async_hook)

    def cancel_async_hook() -> None:
        is_starting = not (parts.state.has_started or parts.state.is_stopping)
        if task is not None and is_starting:
            task.cancel()

    def wake() -> None:
        with contextlib.suppress(RuntimeError):  # A repeated `stop` may outlast the loop.
            loop.call_soon_threadsafe(must_stop.set)

    must_stop = asyncio.Event()
    task = asyncio.current_task()
    loop = asyncio.get_running_loop()
    with (
        StopSignals(parts.lifecycle.abort, on_first=interrupt_start) as signals,
        _woken_by_signals(loop),
    ):
        await _start_unless_signalled(parts, signals)
        try:
            with waking([signals.arrived, parts.lifecycle.stop_begun], wake):
                await _wait_in_steps(must_stop)
        finally:
            log.info("stopping")
            await parts.server.stop_async()
    _raise_failure(parts)


async def _wait_in_steps(event: asyncio.Event) -> None:
    """Wait for an event. Python runs the pending signal handlers after each step."""
    import asyncio

    while not event.is_set():
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_MISSED_SIGNAL_S):
                await event.wait()


@contextlib.contextmanager
def _woken_by_signals(loop: asyncio.AbstractEventLoop) -> Iterator[None]:
    """Wake the loop for a signal that another thread receives, so that its handler can run.

    The servers of a loop share one pipe, because they may stop in any order, whereas signal pipes
    must be closed in the reverse order of their opening.

    If the program removes the last handler of `loop.add_signal_handler` meanwhile, asyncio clears
    the wakeup descriptor without notice. The program may also set one that the loop does not read.
    A signal then waits for the next step of `_wait_in_steps`.
    """
    if loop not in _pipes:
        pipe = SignalPipe()
        with contextlib.suppress(NotImplementedError):  # the default loop of Windows
            loop.add_reader(pipe.read_fd, pipe.clear)
        # If the wakeup descriptor is taken, usually the loop has it, and wakes for signals itself.
        pipe.receive_signals()
        _pipes[loop] = _SharedPipe(pipe)
    shared = _pipes[loop]
    shared.servers += 1
    try:
        yield
    finally:
        shared.servers -= 1
        if not shared.servers:
            del _pipes[loop]
            with contextlib.suppress(NotImplementedError):
                loop.remove_reader(shared.pipe.read_fd)
            shared.pipe.close()


async def _start_unless_signalled(parts: ServerParts, signals: StopSignals) -> None:
    """Start the server if it is new. It is no error if a signal ends the start hooks."""
    import asyncio

    try:
        if not parts.state.has_started:
            await parts.server.__aenter__()
    except StartInterrupted:
        pass
    except asyncio.CancelledError:
        task = asyncio.current_task()
        if task is None or not signals.received:
            raise
        other_cancellations = task.uncancel()
        if other_cancellations:
            raise
