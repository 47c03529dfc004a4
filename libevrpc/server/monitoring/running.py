"""The handlers that are running, and which of them are stuck."""

import contextlib
import threading
from collections.abc import Iterable, Sequence
from contextvars import Context
from heapq import nsmallest
from typing import TYPE_CHECKING, NamedTuple

from libevrpc import gil
from libevrpc.server.calls.call import ServerCall
from libevrpc.server.calls.table import CallHost
from libevrpc.server.monitoring.stacks import Stack, awaiting_stack, thread_stacks

if TYPE_CHECKING:
    from libevrpc.server.executors.coroutines import CoroutineRunner

LISTED_MAX = 100
"""The running calls of one process that /rpcz lists."""
ASYNCIO_LOOP = "(asyncio loop)"
LEFT_OUT = "left out"
"""The state of a last row, whose `method` is the number of calls beyond `LISTED_MAX`."""
_LOOP_ANSWERS_S = 0.1
"""An asyncio loop that takes longer is blocked, and its tasks get no stacks."""


class RunningCall(NamedTuple):
    """A row of /rpcz; the fields are the columns."""

    state: str
    age_s: float
    method: str
    peer: str
    caller: str
    waits_for: str
    pid: int
    stack: Stack


def running_calls(hosts: Iterable[CallHost]) -> list[ServerCall]:
    """Return the calls whose handlers have begun and not returned, even if the call has ended."""
    calls = (call for host in hosts for call in host.unfinished.copy())
    return [call for call in calls if call.started_s and not call.returned_s]


def must_return(call: ServerCall) -> bool:
    """Return False if a handler may go on after its deadline: no caller has been let down."""
    return not call.replied_early and (call.ended or not call.request.oneway)


def stacks_of(
    calls: Iterable[ServerCall], runner: CoroutineRunner | None
) -> dict[ServerCall, Stack]:
    """Return where the handlers of these calls are."""
    threads: dict[ServerCall, int] = {}
    suspended: dict[ServerCall, object] = {}
    for call in calls:
        entry = call.entry
        if not entry.is_async or runner is None:
            threads[call] = call.thread
            continue
        task = (entry.batcher and entry.batcher.running) or runner.tasks.get(call)
        coroutine = None if task is None else task.get_coro()
        if getattr(coroutine, "cr_running", False):
            threads[call] = runner.thread
        else:
            suspended[call] = coroutine
    by_thread = thread_stacks(set(threads.values()))
    stacks = {call: by_thread.get(thread, ()) for call, thread in threads.items()}
    if runner is not None:
        stacks.update(zip(suspended, task_stacks(list(suspended.values()), runner), strict=True))
    return stacks


def task_stacks(coroutines: Sequence[object], runner: CoroutineRunner) -> list[Stack]:
    """Return the stacks of suspended coroutines of the server's asyncio loop."""
    stacks: list[Stack] = [()] * len(coroutines)
    is_read = threading.Event()

    def read() -> None:
        stacks[:] = map(awaiting_stack, coroutines)
        is_read.set()

    if gil.is_enabled() or runner.is_current():
        read()
    elif coroutines:
        with contextlib.suppress(RuntimeError):  # The program has closed its loop.
            runner.loop.call_soon_threadsafe(read, context=Context())
            is_read.wait(_LOOP_ANSWERS_S)
    return stacks.copy()


def list_running(
    calls: Sequence[ServerCall],
    stuck: set[ServerCall],
    runner: CoroutineRunner | None,
    now_s: float,
    pid: int,
    wanted: str = "",
) -> list[RunningCall]:
    """Return the rows of the stuck calls, then of the other oldest ones, and of streams last.

    Calls whose method, peer or caller has the lower-case text `wanted` come before all others.
    Those stay, because the page's filter may also match their other columns.
    """

    def rank(call: ServerCall) -> tuple[bool, bool, bool, float]:
        is_other = bool(wanted) and wanted not in " ".join(_labels_of(call)).lower()
        return is_other, call not in stuck, any(call.entry.streams), call.arrived_s

    listed = nsmallest(LISTED_MAX, calls, key=rank)
    stacks = stacks_of(listed, runner)
    rows = []
    for call in listed:
        hop = call.scope.awaited_hop()
        row = RunningCall(
            "STUCK" if call in stuck else _state_of(call),
            round(now_s - call.arrived_s, 1),
            *_labels_of(call),
            "" if hop is None else f"{hop.label} at {hop.address or 'no server yet'}",
            pid,
            stacks[call],
        )
        if not call.returned_s:  # or its thread may be in another call by now
            rows.append(row)
    if left_out := len(calls) - len(listed):
        rows.append(RunningCall(LEFT_OUT, 0.0, str(left_out), "", "", "", pid, ()))
    return rows


def _labels_of(call: ServerCall) -> tuple[str, str, str]:
    method = f"{call.entry.service}/{call.entry.method}"
    return method, call.owner.peer, " ".join(call.owner.identities(call))


def _state_of(call: ServerCall) -> str:
    if call.cancelled:
        return "expired" if call.missed_deadline else "cancelled"
    if call.replied_early:
        return "answered"
    return "stream" if any(call.entry.streams) else "running"
