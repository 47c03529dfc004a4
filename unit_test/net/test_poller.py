"""A loop has one owner at a time, and the thread that stands by takes it over from a slow job."""

import select
import threading
from types import SimpleNamespace

import pytest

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
