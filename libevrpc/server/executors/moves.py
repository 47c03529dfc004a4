"""`Moves`: sends calls that wait for a worker to an idle process of the same server.

A call has to travel by its client, so this is an offer. The client answers it only if the call has
no key and it can reach that process. Meanwhile the call keeps its place in the queue.
"""

import random
from collections.abc import Callable
from itertools import islice

from libevrpc.protocols.events import IdleProcess
from libevrpc.server.calls.call import ServerCall
from libevrpc.server.executors.workers import WorkerPool
from libevrpc.server.process_table import ProcessTable

CHECK_S = 0.005
"""How often a loop looks for an idle process while calls wait. A call that has waited less stays,
since a move takes two and a half round trips."""
_CHECK_PER_CALL_S = 0.0001
"""A check reads the whole queue, so the pause between two checks grows with its length."""
_OFFERS_MAX = 8
"""Calls that are offered at one check. Some of them may have to stay."""
_OFFER_AGAIN_MAX_S = 1.0
"""The pause between the offers of a call doubles up to this, while its client does not answer."""
_RESENT_BYTES_PER_S = 10e6
"""A long request moves only after it has waited as long as sending it again may take."""


class Moves:
    """The moves of the calls of one loop. For the thread that runs that loop.

    Args:
        sender_for: returns what sends an offer on the connection of a call, or None if that belongs
            to another loop, or its client could not take an offer.
    """

    def __init__(
        self,
        table: ProcessTable,
        workers: WorkerPool,
        sender_for: Callable[[ServerCall], Callable[[IdleProcess], object] | None],
    ) -> None:
        self._table = table
        self._workers = workers
        self._sender_for = sender_for
        self._due_s = 0.0

    def check(self, now_s: float) -> float | None:
        """Make the offers that are due; return when to check again, or None if no call waits."""
        if not (backlog := self._workers.backlog):
            return None
        if now_s < self._due_s:
            return self._due_s - now_s
        self._due_s = now_s + max(CHECK_S, backlog * _CHECK_PER_CALL_S)
        if self._table.idle_others(self._table.workers - 1, now_s):
            _, waiting = self._workers.snapshot()
            calls = (job for job in waiting if isinstance(job, ServerCall) and _is_due(job, now_s))
            offered = (call for call in calls if self._make_offer(call, now_s))
            list(islice(offered, _OFFERS_MAX))
        return self._due_s - now_s

    def _make_offer(self, call: ServerCall, now_s: float) -> bool:
        if (send := self._sender_for(call)) is None or not (idle := self._idle_for(call, now_s)):
            return False
        send(self._offer_of(call, random.choice(idle) + 1))
        pause_s = min(max(2.0 * call.offer_pause_s, 2.0 * CHECK_S), _OFFER_AGAIN_MAX_S)
        call.offer_pause_s = pause_s
        call.offered_s = now_s
        return True

    def _offer_of(self, call: ServerCall, number: int) -> IdleProcess:
        ports = self._table.ports
        port_offset = ports[number - 1] - ports[self._table.index]
        return IdleProcess(call.request.correlation_id, number, port_offset)

    def _idle_for(self, call: ServerCall, now_s: float) -> list[int]:
        # A process runs one batch at a time, so its other workers do not count for a batched call.
        busy_max = 0 if call.entry.batcher is not None else self._table.workers - 1
        return self._table.idle_others(busy_max, now_s)

    def take(self, call: ServerCall, number: int, now_s: float) -> IdleProcess | None:
        """Withdraw a call for the process with this number; return None if it has to stay."""
        call.offer_pause_s = 0.0  # Its client answers, so the next offer need not wait.
        is_idle = number - 1 in self._idle_for(call, now_s)
        if not (is_idle and call.offered_s and self._workers.withdraw(call)):
            return None
        self._table.claim(number - 1, now_s)
        return self._offer_of(call, number)


def _is_due(call: ServerCall, now_s: float) -> bool:
    request = call.request
    resend_s = (len(request.payload) + len(request.attachment)) / _RESENT_BYTES_PER_S
    if now_s < max(call.arrived_s + max(CHECK_S, resend_s), call.offered_s + call.offer_pause_s):
        return False
    is_raw_stream = call.stream is not None and not any(call.entry.streams)
    return request.engine.features.heartbeats and not (
        request.oneway or is_raw_stream or call.ended
    )
