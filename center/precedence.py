"""Let the node's thread go before the center's other threads.

A turn of the node lets go of Python's lock a dozen times, once for each call of ZeroMQ, and then
waits for each thread that wants it. While thousands of clients connect, a ping and its answer would
take longer than the leader's lease. So the threads with bulk work pause during the node's turns.
"""

import threading

from libevrpc.clock import monotonic_s

PAUSE_S, PAUSES_MAX = 0.001, 20
WORK_MIN_S = 0.002
"""After PAUSES_MAX pauses a thread goes on for this long, so that a busy node cannot starve it."""


class Precedence:
    """See the module. Thread-safe.

    Attributes:
        busy: set by the node's thread while it is in a turn.
    """

    def __init__(self) -> None:
        self.busy = False
        self._own = threading.local()
        self._never = threading.Event()

    def _is_idle(self) -> bool:
        return not self.busy

    def give_way(self) -> None:
        """Pause until the node's turn is over, for PAUSES_MAX pauses at most."""
        if self._is_idle() or monotonic_s() < getattr(self._own, "works_until_s", 0.0):
            return
        for _ in range(PAUSES_MAX):
            self._never.wait(PAUSE_S)
            if self._is_idle():
                return
        self._own.works_until_s = monotonic_s() + WORK_MIN_S
