"""A loop has one owner at a time, and the thread that stands by takes it over from a slow job."""

import contextlib
import runpy
import select
import sys
import threading
from types import SimpleNamespace
from unittest import mock

import pytest

from libevrpc import native
from libevrpc.net.poller import Poller
from unit_test.support.rpc import WAIT_S


@pytest.fixture
def failures():
    return []


@pytest.fixture
def poller(failures):
    with select.epoll() as epoll:
        yield Poller(epoll, lambda *given: failures.append(given))


def test_a_ticket_is_claimed_once(poller):
    assert not poller.claim(0)
    ticket = poller.leave()
    assert (poller.owner, poller.ticket) == (0, ticket)
    assert [poller.claim(each) for each in (ticket + 1, ticket, ticket)] == [False, True, False]
    assert poller.owner == threading.get_ident()


@pytest.mark.parametrize("calls_before", range(6))
def test_a_signal_within_a_claim_does_not_lose_the_loop(poller, calls_before):
    ticket, passing = poller.leave(), list(range(calls_before))

    def raise_as_a_handler(frame, event, argument):  # Python runs handlers when a call returns
        if event == "c_return" and frame.f_code.co_name == "claim":
            if not passing:
                raise KeyboardInterrupt
            passing.pop()

    sys.setprofile(raise_as_a_handler)
    with contextlib.suppress(KeyboardInterrupt):
        poller.claim(ticket)
    sys.setprofile(None)
    assert poller.owner == threading.get_ident() or poller.claim(ticket)


def test_jobs_run_in_order_without_the_loop_and_may_fail(poller, failures):
    seen, failing = [], SimpleNamespace(run=lambda: 1 // 0)
    noting = SimpleNamespace(run=lambda: seen.append((poller.owner, poller.running, len(failures))))
    poller.jobs.extend([noting, failing, noting])
    assert poller.poll(0.0, True)
    assert seen == [(0, noting, 0), (0, noting, 1)]
    assert [(job, type(error)) for job, error in failures] == [(failing, ZeroDivisionError)]
    assert (poller.running, poller.owner) == (None, threading.get_ident())


@pytest.mark.parametrize("blocks", [False, True])
def test_the_loop_returns_to_the_thread_that_stands_by(poller, blocks):
    release, kept = threading.Event(), []
    slow, later = SimpleNamespace(run=lambda: release.wait(WAIT_S)), SimpleNamespace(run=int)

    def work():
        poller.poll(0.02, False)  # meanwhile the other thread stops its ticks
        if blocks:
            poller.jobs.extend([slow, later])
        kept.append(poller.poll(0.0, True))
        if kept[0]:
            poller.give_back()

    assert poller.claim(poller.leave())
    (worker := threading.Thread(target=work)).start()
    poller.stand_by(0.001)
    release.set()
    worker.join()
    assert (poller.owner, kept) == (threading.get_ident(), [not blocks])
    assert (poller.running, list(poller.jobs)) == ((slow, [later]) if blocks else (None, []))


@pytest.mark.parametrize("error", [MemoryError, SystemError])
def test_a_lack_of_memory_loses_neither_a_job_nor_a_wake_up(error):
    """Only in Python do these steps need memory, so the test loads a copy without C."""

    class Unclaimed(dict):
        def __setitem__(self, *item):
            fail_once()
            super().__setitem__(*item)

    def fail_once():
        if lacks:
            raise lacks.pop()

    with mock.patch.object(native, "replaceable", lambda reference: reference):
        reference = runpy.run_path(sys.modules["libevrpc.net.poller"].__file__)["Poller"]
    lacks, done = [error], []
    poller = reference(SimpleNamespace(poll=lambda *_: []), None)
    poller._unclaimed = Unclaimed()  # noqa: SLF001
    poller.jobs.append(SimpleNamespace(run=lambda: done.append("job")))
    with pytest.raises(error):
        poller.poll(0.0, True)
    assert poller.poll(0.0, True)
    lacks.append(error)
    poller._unclaimed = {}  # noqa: SLF001
    poller._alarm = SimpleNamespace(put=lambda _: fail_once() or done.append("wake-up"))  # noqa: SLF001
    poller.give_back()
    assert done == ["job", "wake-up"]
