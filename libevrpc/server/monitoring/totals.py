"""The running totals behind a server's reports."""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field

from libevrpc.clock import monotonic_s
from libevrpc.net.eventloop import LOOP_THREADS
from libevrpc.server.services.methods import MethodTable
from libevrpc.server.thread_pool import PoolThread


@dataclass(frozen=True, slots=True)
class Totals:
    """What a report needs beside `ServerStatistics`.

    Attributes:
        calls, errors: by service, the admitted calls, and the requests without a result.
        faults: see `Usage`.
        inline_s: the time that each loop has spent in slow inline handlers.
        loop_threads: the Python ids of the threads that run its loops now, asyncio's included.
    """

    calls: Counter[str] = field(default_factory=Counter)
    errors: Counter[str] = field(default_factory=Counter)
    faults: int = 0
    inline_s: Sequence[float] = ()
    loop_threads: Sequence[int] = ()


def read_totals(
    pool: Sequence[PoolThread], methods: MethodTable, asyncio_thread: int | None = None
) -> Totals:
    """Return the totals of a running server. Thread-safe."""
    calls, errors = Counter[str](), Counter[str]()
    for entry in methods.by_name.values():
        calls[entry.service] += entry.calls
        errors[entry.service] += entry.errors
    faults = sum(thread.calls.history.faults for thread in pool)
    pollers = [thread.loop.poller for thread in pool]
    loop_threads = [thread for thread, poller in LOOP_THREADS.copy().items() if poller in pollers]
    if asyncio_thread is not None:
        loop_threads.append(asyncio_thread)
    return Totals(calls, errors, faults, [_inline_s(thread) for thread in pool], loop_threads)


def _inline_s(thread: PoolThread) -> float:
    """Return a loop's time in inline handlers, including the running one, which may hang."""
    spent_s = thread.calls.inline_s
    if not thread.loop.poller.sleeping:
        for session in list(thread.sessions):
            if started_s := session.calls.inline_since_s():
                return spent_s + monotonic_s() - started_s
    return spent_s
