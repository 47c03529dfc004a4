"""A queue whose wait ends at its time-out."""

import signal
import threading
from queue import Empty

import pytest

from libevrpc.net.inbox import Inbox
from unit_test.support.rpc import WAIT_S
from unit_test.support.threads import once_inside


def test_the_items_of_several_threads_arrive_in_their_order():
    inbox, count = Inbox(), 2000
    writers = [
        threading.Thread(target=lambda name=name: [inbox.put((name, n)) for n in range(count)])
        for name in "abc"
    ]
    for each in writers:
        each.start()
    items = [inbox.get(timeout=WAIT_S) for _ in range(3 * count)]
    for each in writers:
        each.join()
    for name in "abc":
        assert [number for writer, number in items if writer == name] == list(range(count))


def test_a_wait_without_a_time_out_ends_with_an_item():
    inbox = Inbox()
    with once_inside("Inbox.get", lambda: inbox.put("late")):
        assert inbox.get() == "late"


@pytest.mark.parametrize("timeout_s", [-1.0, 0.0, 1e-9, 1e-7, 1e-6, 1e-3])
def test_a_short_time_out_ends_the_wait_after_an_item(timeout_s):
    inbox = Inbox()
    for number in range(20):
        inbox.put(number)
        assert inbox.get(timeout=timeout_s) == number
        with pytest.raises(Empty):
            inbox.get(timeout=timeout_s)


def test_a_signal_handler_that_outlasts_the_time_out_ends_the_wait():
    before = signal.signal(signal.SIGUSR1, lambda *_: threading.Event().wait(0.15))
    sender = threading.Timer(0.02, signal.pthread_kill, [threading.get_ident(), signal.SIGUSR1])
    try:
        sender.start()
        with pytest.raises(Empty):
            Inbox().get(timeout=0.1)
    finally:
        sender.join()
        signal.signal(signal.SIGUSR1, before)
