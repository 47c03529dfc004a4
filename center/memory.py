"""How a center that is a process of its own gets and frees memory."""

import gc
import sys
from collections.abc import Callable

from libevrpc.system import system

M_TRIM_THRESHOLD, M_MMAP_THRESHOLD, M_ARENA_MAX = -1, -3, -8
"""Constants of <malloc.h>."""
LARGE_BYTES = 260 * 1024
"""Larger blocks are mapped separately, so that they can be returned to the system. Each call of
`msgpack.packb` takes 256 KiB (`buf_size`, since version 1.1), and mapping those would make a short
message ten times as expensive."""
BLOCKS_PER_CONNECTION = 100
"""Python's memory blocks for a waiting client or a reporting server; about 70 were measured.
An xDS client has about 180, and counts twice."""


def keep_one_heap() -> None:
    """Have the C library use one heap for all threads, and return large blocks at once.

    Five threads handle maps. With a heap for each of them, ten thousand servers take 10 MB more.
    One heap slows nothing down, since Python's lock lets one thread allocate at a time. A Python
    without that lock keeps its objects in heaps of its own (mimalloc).
    """
    if (mallopt := system.find_mallopt()) is not None:
        mallopt(M_ARENA_MAX, 1)
        mallopt(M_MMAP_THRESHOLD, LARGE_BYTES)
        mallopt(M_TRIM_THRESHOLD, 2 * LARGE_BYTES)


class RareCollections:
    """Replaces Python's automatic garbage collections by those that memory calls for.

    A full collection stops all threads, for 0.3 s with ten thousand clients: the leader's whole
    lease. Python makes one whenever a quarter of the objects are new, as they are with each round
    of long-polls. But calls and connections leave no cycles, so there is next to nothing to find.
    Code that runs regularly must not make any either, as a kept error with its traceback does.
    Collections of the new objects alone are no way out: five seconds' worth takes 0.1 s.

    Args:
        connections: returns how many are open.
    """

    def __init__(self, connections: Callable[[], int]) -> None:
        self._connections = connections
        self._blocks = sys.getallocatedblocks()  # in use besides those of connections
        gc.freeze()
        gc.disable()

    def check(self) -> None:
        """Collect if twice as much memory is in use as the last collection can explain."""
        of_connections = BLOCKS_PER_CONNECTION * self._connections()
        if sys.getallocatedblocks() > 2 * (self._blocks + of_connections):
            gc.collect()
            self._blocks = max(self._blocks, sys.getallocatedblocks() - of_connections)
