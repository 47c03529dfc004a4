"""Own calls of a batched method, whose threads run the batches: each gets its own result."""

import threading
from contextvars import Context
from functools import partial

import pytest

from libevrpc import batched
from libevrpc.server.calls.repeats import Repeats
from libevrpc.server.calls.stop_notice import StopNotice
from libevrpc.server.executors.own_calls import OwnCalls

pytestmark = pytest.mark.untraced


def new_server():
    """Return the context of the calls of a server."""
    context = Context()
    OwnCalls(context, StopNotice(), Repeats()).start()
    return context


@pytest.mark.parametrize("servers", [1, 2])
def test_two_batches_never_overlap(race, monkeypatch, servers):
    # The lock that was made at the import would block a thread without the race noticing.
    monkeypatch.setattr("libevrpc.server.executors.turns._lock", threading.Lock())
    running = []

    @batched()
    def double(items):
        running.append(threading.get_ident())
        results = [2 * each * len(running) for each in items]
        running.pop()
        return results

    for _ in race.schedules():
        contexts = [new_server() for _ in range(servers)]
        first = partial(contexts[0].copy().run, double, 1)
        second = partial(contexts[-1].copy().run, double, 2)
        assert list(race.run(first, second)) == [2, 4]
