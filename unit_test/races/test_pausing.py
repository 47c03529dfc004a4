"""The two tools that pause threads."""

import sys
import threading
from contextlib import closing
from functools import partial
from types import SimpleNamespace

import pytest

from unit_test.support import pausing_at_random
from unit_test.support.pausing import ROOT, racing
from unit_test.support.pausing_at_random import random_pauses
from unit_test.support.virtual.scheduler import Hang


def library_code(source, folder="libevrpc", **names):
    """Return a function that runs `source` as if it were a file in `folder`."""
    return partial(exec, compile(source, f"{ROOT}{folder}/made_up.py", "exec"), names)


@pytest.fixture
def race():
    with racing() as made:
        yield made


@pytest.mark.parametrize(
    ("pauses", "expected"),
    [(1, "abAB aABb ABab AabB"), (2, "abAB aABb ABab AabB aAbB AaBb")],
)
def test_each_thread_is_paused_at_each_line(race, pauses, expected):
    orders = set()
    for _ in race.schedules(pauses=pauses):
        steps = []
        race.run(
            library_code("step('a')\nstep('b')", step=steps.append),
            library_code("step('A')\nstep('B')", step=steps.append),
        )
        orders.add("".join(steps))
    assert orders == set(expected.split())


def explore(race, *sources, within=()):
    for _ in race.schedules(*within):
        shared = {"items": [], "asleep": [], "race": race}
        race.run(*(library_code(source, **shared) for source in sources))


def test_a_lost_wakeup_fails_at_once_and_names_its_line(race):
    reader = "if not items:\n asleep.append(1)\n race.wait(lambda: not asleep, 1.0)"
    with pytest.raises(Hang):
        explore(race, reader, "items.append(1)\nasleep.clear()")
    assert race.history[-1] == "action 0 was paused before libevrpc/made_up.py:2"


def test_the_exception_of_an_action_fails_the_test(race):
    with pytest.raises(IndexError):
        explore(race, "items.append(1)\nitems.pop()", "items.clear()")


@pytest.mark.slow
def test_a_thread_that_spins_fails_the_test(race):
    with pytest.raises(AssertionError, match="spins"):
        explore(race, "while not items:\n len(items)")


def test_a_race_in_files_that_have_moved_fails(race):
    with pytest.raises(AssertionError, match="no thread was paused"):
        explore(race, "pass", "pass", within=["moved/"])


def pauses_of(seed, folder="libevrpc"):
    pauses = []
    thread = threading.Thread(target=library_code("x = 1\n" * 300, folder), name="paused")
    with random_pauses(seed, pauses.append):
        thread.start()
        thread.join()
    return pauses


def test_random_pauses_follow_their_seed_and_spare_other_code():
    assert pauses_of("1") == pauses_of("1") != pauses_of("2")
    assert not pauses_of("1", "unit_test")


@pytest.mark.parametrize(
    ("seed", "fixtures", "pauses"), [(None, [], False), (0, [], True), (0, ["world"], False)]
)
def test_the_option_turns_random_pauses_on_in_real_time(seed, fixtures, pauses):
    before = sys.gettrace(), threading.gettrace()
    config = SimpleNamespace(getoption={"pause_seed": seed}.get)
    item = SimpleNamespace(nodeid="a", config=config, fixturenames=fixtures)
    with closing(pausing_at_random.pytest_runtest_protocol(item)) as protocol:
        next(protocol)
        assert (threading.gettrace() is not before[1]) == pauses
    assert (sys.gettrace(), threading.gettrace()) == before
