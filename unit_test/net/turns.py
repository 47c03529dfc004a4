"""Single turns of an event loop that has no thread of its own."""

from threading import get_ident

from libevrpc.net.eventloop import LOOP_THREADS


def run_once(loop):
    """Make one turn on the calling thread, without waiting."""
    loop.poller.owner = thread = get_ident()
    LOOP_THREADS[thread] = loop.poller
    try:
        loop.poller.poll(0.0, True)
        loop._finish_turn()  # noqa: SLF001
    finally:
        loop.poller.owner = 0
        del LOOP_THREADS[thread]
