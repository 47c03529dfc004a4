"""Loops and queues: no wake-up is lost, and a loop has one owner."""

import asyncio
import select
import threading
from contextlib import closing
from functools import partial
from types import SimpleNamespace

import pytest

from center.core.events import ServerConnectionClosed, ServerGoodbye, ServerReport
from center.core.messages import Report
from center.mailbox import Mailbox
from libevrpc.net.asyncio_bridge import AsyncioLoop, Waiter
from libevrpc.net.eventloop import EventLoop
from libevrpc.net.serial_thread import SerialThread
from libevrpc.registry.state_file import StateFile

pytestmark = pytest.mark.untraced

TICK_S = 1.0


def test_a_job_wakes_a_loop_that_is_falling_asleep(race, loop):
    for _ in race.schedules():
        ran = []
        race.run(loop.wake, partial(loop.post, partial(ran.append, 1)))
        assert ran == [1]


def test_an_interruption_reaches_a_poll_that_begins(race, idle_loop):
    for _ in race.schedules():
        idle_loop.poller.interrupted = False
        race.run(partial(idle_loop.poller.poll, TICK_S, False), idle_loop.wake)


def test_a_stopping_loop_runs_exactly_the_jobs_that_it_has_accepted(race):
    for _ in race.schedules("net/eventloop"):
        ran = []
        loop = EventLoop("loop")
        loop.start()
        _, accepted = race.run(loop.stop, partial(loop.post, partial(ran.append, 1)))
        assert len(ran) == accepted


@pytest.fixture
def idle_loop(race):
    """Give a loop without a thread."""
    made = EventLoop("idle")
    yield made
    made.stop()


def test_a_worker_that_runs_a_loop_notices_its_recall(race, idle_loop):
    def recall():
        recalled.append(True)
        idle_loop.wake()

    for _ in race.schedules():
        recalled = []
        assert race.run(partial(idle_loop.run_until, lambda: bool(recalled)), recall)[0]


def test_one_thread_gets_a_ticket(race, idle_loop):
    poller = idle_loop.poller

    def claim(ticket):
        return poller.claim(ticket) and threading.get_ident()

    for _ in race.schedules():
        ticket = poller.leave()
        owners = race.run(partial(claim, ticket), partial(claim, ticket))
        assert sorted(owners) == [False, poller.owner]


def test_a_worker_whose_job_ends_during_a_takeover_keeps_or_loses_the_loop(race):
    for _ in race.schedules("net/poller"):
        loop = EventLoop("idle")
        poller = loop.poller
        job_may_end = []
        poller.jobs.append(SimpleNamespace(run=partial(race.wait, lambda: job_may_end)))
        kept = race.begin(partial(poller.poll, 0.0, True))
        race.settle()
        takeovers = []
        race.begin(lambda: takeovers.append(poller.stand_by(TICK_S)))
        race.run(partial(job_may_end.append, True), partial(race.advance, TICK_S))
        assert kept() + len(takeovers) == 1
        poller.give_back()
        race.wait(lambda: takeovers)
        loop.stop()


@pytest.mark.parametrize("ending", ["leave", "give_back"])
def test_a_thread_that_parks_still_gets_the_loop(race, ending):
    for _ in race.schedules():
        loop = EventLoop("idle")
        poller = loop.poller
        assert poller.claim(poller.leave())
        stood_by = race.begin(partial(poller.stand_by, TICK_S))
        race.run(partial(race.advance, TICK_S), getattr(poller, ending))
        if ending == "leave":
            race.advance(TICK_S)
        stood_by()
        assert poller.owner
        loop.stop()


def test_a_serial_thread_that_ends_leaves_no_job_behind(race):
    for _ in race.schedules():
        ran = []
        submit = partial(SerialThread("serial").run, partial(ran.append, 1))
        race.run(submit, submit)
        assert ran == [1, 1]


def test_the_last_record_reaches_its_state_file(race, tmp_path, monkeypatch):
    monkeypatch.setattr(StateFile, "write", lambda _, record: written.append(record))
    for _ in race.schedules(pauses=2):
        written = []
        file = StateFile(tmp_path, "kind", "identity")
        race.run(lambda: (file.write_soon(b"old"), file.write_soon(b"new")))
        assert written in ([b"new"], [b"old", b"new"])


def test_a_job_wakes_an_asyncio_loop_that_runs_earlier_jobs(race, asyncio_loop):
    bridge = AsyncioLoop(asyncio_loop)
    for _ in race.schedules():
        ran = []
        post = partial(bridge.post, partial(ran.append, 1))
        race.run(post, post)
        assert ran == [1, 1]


def test_two_threads_may_wake_one_coroutine(race, asyncio_loop):
    async def wait():
        waiters.append(Waiter())
        await waiters[0]

    for _ in race.schedules():
        waiters = []
        waited = asyncio.run_coroutine_threadsafe(wait(), asyncio_loop)
        race.settle()
        race.run(waiters[0].wake, waiters[0].wake)
        waited.result()


def take_while_woken(mailbox):
    """Do what the node's thread does until it sleeps."""
    poll = select.poll()
    poll.register(mailbox, select.POLLIN)
    items = []
    while poll.poll(0):
        mailbox.clear_wakeup()
        items += mailbox.take()
    return items


REPORT = Report("a:1", ("x.Y",), 0.0)


@pytest.mark.parametrize("item", [ServerConnectionClosed("a:1"), ServerReport(REPORT)], ids=type)
def test_an_item_wakes_a_node_that_empties_its_mailbox(race, item):
    for _ in race.schedules():
        with closing(Mailbox()) as mailbox:
            mailbox.wake()
            taken, _ = race.run(partial(take_while_woken, mailbox), partial(mailbox.offer, item))
            assert taken + take_while_woken(mailbox) == [item]


@pytest.mark.parametrize("repeated", [False, True])
def test_no_report_follows_its_goodbye_out_of_the_mailbox(race, repeated):
    def take():
        return take_while_woken(mailbox) + mailbox.take_repeated()

    goodbye = ServerGoodbye(REPORT.address)
    for _ in race.schedules():
        with closing(Mailbox()) as mailbox:
            mailbox.wake()
            mailbox.offer(ServerReport(REPORT, repeated=repeated))
            taken, _ = race.run(take, partial(mailbox.offer, goodbye))
            assert (taken + take())[-1] == goodbye
