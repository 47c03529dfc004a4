"""A wakeup acts like a lock that is held, in both of its forms."""

import threading

import pytest

from libevrpc.net import wakeups
from unit_test.support.rpc import WAIT_S


@pytest.mark.parametrize("is_free_threaded", [False, True])
def test_each_release_ends_one_wait(monkeypatch, is_free_threaded):
    monkeypatch.setattr(wakeups, "IS_FREE_THREADED", is_free_threaded)
    wakeup = wakeups.new_wakeup()
    assert (wakeup.locked(), wakeup.acquire(timeout=0)) == (True, False)
    wakeup.release()
    assert (wakeup.locked(), wakeup.acquire(), wakeup.acquire(timeout=0)) == (False, True, False)
    (waker := threading.Timer(0.01, wakeup.release)).start()
    assert wakeup.acquire(timeout=WAIT_S)
    waker.join()
