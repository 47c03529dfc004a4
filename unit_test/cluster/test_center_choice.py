"""Which centers clients ask: they spread, also after a death, and return without a stampede."""

import random
from bisect import bisect_right
from collections import Counter

import pytest

from center.serving.served_snapshot import places_of
from libevrpc.cluster.centers import Failed
from libevrpc.cluster.clustermap import ClusterMap, ServerEntry
from libevrpc.cluster.mapcache import Answer, MapAnswer, MapCache, Pull

CENTERS = {1: "c1:1", 2: "c2:1", 3: "c3:1"}
ADDRESSES = tuple(CENTERS.values())
CLIENTS = 300
Asked = list[tuple[float, str]]
"""When a client asked which center."""


class Centers:
    """Centers that answer at once. `states`: which run from which moment on, in order."""

    def __init__(self, states: list[tuple[float, set[int]]]) -> None:
        self.states = states

    def at(self, now_s: float) -> int:
        return bisect_right([since_s for since_s, _ in self.states], now_s) - 1

    def due_s(self, pull: Pull, now_s: float) -> float:
        """Return when `pull` is answered: a long-poll waits for the next map, or for its end."""
        state = self.at(now_s)
        if pull.stamp != (1, state) or pull.center not in self.alive(state):
            return now_s
        later = [since_s for since_s, _ in self.states[state + 1 :]]
        return min([now_s + pull.wait_s, *later])

    def alive(self, state: int) -> set[str]:
        return {CENTERS[each] for each in self.states[state][1]}

    def answer(self, client: str, pull: Pull, now_s: float) -> Answer:
        state = self.at(now_s)
        if pull.center not in self.alive(state):
            return Failed("refused")
        found = ClusterMap("us", 1, state, (ServerEntry("10.0.0.1:1"),))
        places = places_of(client, self.states[state][1]) if not pull.wait_s else ()
        return MapAnswer(
            found if found.stamp > pull.stamp else None,
            ADDRESSES,
            places=tuple(CENTERS[each] for each in places),
        )


def asked_by(client: int, centers: Centers, until_s: float) -> Asked:
    """Play one client until `until_s`."""
    cache = MapCache(ADDRESSES, random.Random(client))
    asked: Asked = []
    waiting: list[tuple[float, Pull]] = []
    now_s, actions = 0.0, cache.start(0.0)
    while now_s < until_s:
        for pull in (each for each in actions if isinstance(each, Pull)):
            asked.append((now_s, pull.center))
            waiting.append((centers.due_s(pull, now_s), pull))
        due_s, pull = min(waiting, key=lambda each: each[0], default=(until_s, None))
        now_s = min(due_s, cache.next_deadline_s())
        if pull is not None and due_s <= now_s:
            waiting.remove((due_s, pull))
            answer = centers.answer(f"client {client}", pull, now_s)
            actions = cache.answered(pull.number, answer, now_s)
        else:
            actions = cache.tick(now_s)
    return asked


def shares(asked: list[Asked], from_s: float, until_s: float) -> dict[str, float]:
    """Return each center's part of the questions of that time."""
    counts = Counter(
        center for each in asked for now_s, center in each if from_s <= now_s < until_s
    )
    return {center: counts[center] / counts.total() for center in ADDRESSES}


@pytest.mark.slow
def test_no_center_gets_more_than_half_of_the_questions() -> None:
    centers = Centers([(0.0, {1, 2, 3})])
    asked = [asked_by(client, centers, 100.0) for client in range(CLIENTS)]
    assert min(len(each) for each in asked) >= 5
    assert max(shares(asked, 0.0, 100.0).values()) < 0.5


def test_a_client_asks_a_random_center_and_from_then_on_the_one_that_serves_it() -> None:
    centers = Centers([(0.0, {1, 2, 3})])
    for client in range(20):
        first, *later = (center for _, center in asked_by(client, centers, 100.0))
        owner = CENTERS[places_of(f"client {client}", CENTERS)[0]]
        assert set(later) == {owner}
        assert first in ADDRESSES


@pytest.mark.slow
def test_after_a_death_clients_spread_over_the_rest_and_return_one_by_one() -> None:
    centers = Centers([(0.0, {1, 2, 3}), (100.0, {1, 3}), (300.0, {1, 2, 3})])
    asked = [asked_by(client, centers, 500.0) for client in range(CLIENTS)]
    without = shares(asked, 101.0, 300.0)
    assert max(without.values()) < 0.65
    at_once = sum(any(300.0 <= now_s < 301.0 and center == "c2:1" for now_s, center in each)
                  for each in asked)  # fmt: skip
    assert at_once < CLIENTS / 20
    again = shares(asked, 400.0, 500.0)
    assert min(again.values()) > 0.2
    assert max(again.values()) < 0.5
