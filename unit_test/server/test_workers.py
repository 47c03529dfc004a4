"""A pool thread waits for fast calls, and for nothing else."""

import threading
from types import SimpleNamespace

import pytest

from libevrpc.server.executors.workers import WorkerPool
from unit_test.fix_rpc import WAIT_S

pytestmark = pytest.mark.live


def call(run, fast=True):
    session, entry = SimpleNamespace(last_started=0), SimpleNamespace(fast=fast)
    return SimpleNamespace(run=run, number=1, session=session, entry=entry)


@pytest.mark.parametrize("then_slow", [False, True])
def test_the_wait_ends_with_the_fast_calls_or_its_time(then_slow):
    pool, first, last = WorkerPool(1, 10), threading.Event(), threading.Event()
    assert pool.wait_for_fast_calls(WAIT_S)
    slow = [call(last.wait, fast=False)] * 2 if then_slow else []
    pool.submit([call(first.wait), call(int), *slow])
    try:
        assert not pool.wait_for_fast_calls(0.01)
        threading.Timer(0.02, first.set).start()
        assert pool.wait_for_fast_calls(WAIT_S)
        assert first.is_set()
    finally:
        first.set()
        last.set()
        pool.stop()
