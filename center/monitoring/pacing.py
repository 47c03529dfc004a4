"""Keep work on the whole fleet from delaying the threads that handle a change."""

import threading
from collections.abc import Iterable, Iterator
from itertools import islice

ITEMS_AT_ONCE = 256
"""They take about a millisecond."""
PAUSE_S = 0.002


def paced[Item](items: Iterable[Item]) -> Iterator[Item]:
    """Yield the items, with pauses in which other threads have the GIL.

    Beside a thread that never pauses, the others wait for a whole switch interval after each
    system call, and a change makes dozens of those.
    """
    rest = iter(items)
    while batch := list(islice(rest, ITEMS_AT_ONCE)):
        yield from batch
        if len(batch) == ITEMS_AT_ONCE:
            threading.Event().wait(PAUSE_S)
