"""Single turns of a loop, on a clock that the test advances."""

import socket
from types import SimpleNamespace

import pytest

from libevrpc.net.eventloop import EventLoop, on_any_loop
from libevrpc.system.polling import READ
from unit_test.net.turns import run_once


@pytest.fixture
def manual(clock):
    made = EventLoop("manual", clock)
    yield made
    made.stop()


def run(loop, job):
    loop.post(job)
    run_once(loop)


def test_timers_fire_by_the_given_clock_in_order_unless_cancelled(manual, clock):
    fired = []

    def arm(after_s):
        return manual.call_at(manual.now_s + after_s, lambda: fired.append(after_s))

    run(manual, lambda: (arm(60), arm(30), arm(20), manual.cancel(arm(10))))
    for now_s, expected in [(1019.9, []), (1030, [20, 30]), (1060, [20, 30, 60])]:
        clock.advance_to(now_s)
        run_once(manual)
        assert (manual.now_s, fired) == (now_s, expected)


def test_a_turn_handles_descriptors_then_jobs_then_timers_then_the_hook(manual):
    steps = []

    def job():
        manual.call_after_turns(lambda: steps.append("hook"))
        manual.call_at(0.0, lambda: steps.append("timer"))
        manual.post(lambda: steps.append("job of the next turn"))
        steps.append("job")

    near, far = socket.socketpair()
    with near, far:
        reader = SimpleNamespace(on_readable=lambda: steps.append(near.recv(9)))
        run(manual, lambda: manual.watch(near.fileno(), READ, reader))
        far.send(b"read")
        run(manual, job)
    assert steps == [b"read", "job", "timer", "hook"]
    run_once(manual)
    assert steps[4:] == ["job of the next turn"]


def test_the_caller_is_the_loop_thread_only_during_the_turn(manual):
    seen = []
    run(manual, lambda: seen.extend([manual.on_loop(), on_any_loop()]))
    assert [*seen, manual.on_loop(), on_any_loop()] == [True, True, False, False]


@pytest.mark.virtual
def test_the_hook_is_called_when_it_asks_and_after_a_failure(world, loop, caplog):
    answers = [5.0, 0.0, MemoryError, 1.0, None]
    began_s = world.now_s
    called_s = []

    def hook():
        called_s.append(round(world.now_s - began_s, 2))
        if (answer := answers.pop(0)) is MemoryError:
            raise answer
        return answer

    loop.post(lambda: loop.call_after_turns(hook))
    world.advance(10)
    loop.wake()
    assert world.wakeups_within(1000) == {}
    assert called_s == [0, 5, 5, 5.1, 6.1]
    assert "MemoryError" in caplog.text
