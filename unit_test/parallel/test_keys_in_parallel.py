"""Holds, lines, evictions and hand-overs keep every count while many threads call."""

import collections
import random
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import libevrpc
from libevrpc import RpcError, StatusCode
from unit_test.support.fleets import Counter, Fleet, Store
from unit_test.support.rpc import wait_until

pytestmark = [pytest.mark.live, pytest.mark.slow]
CALLERS, CHANGES = 10, 8
USERS = ["hot"] * 10 + [*map(str, range(20))]


@libevrpc.service(name="Counter")
class Checked(Counter):
    """Notes each count that it gives out, and yields its core while it holds a value."""

    def __init__(self, store, given):
        super().__init__(store, size_max=3)
        self._given = given

    def step(self, user: str) -> None:
        with self._counts.hold(user) as value:
            count = value[0] + 1
            threading.Event().wait(0.0001)
            value[0] = count
            self._given.append((user, count))

    async def step_async(self, user: str) -> None:
        self._given.append((user, await self.add_async(user)))

    def is_steady(self, user: str) -> bool:
        with self._counts.hold(user, shared=True) as value:
            before = value[0]
            threading.Event().wait(0.0001)
            return value[0] == before


def call_at_random(rng, clients, ended):
    """Make calls until `ended`; return how many have counted for certain, and how many may have."""
    certain = possible = 0
    while not ended.is_set():
        method = rng.choice(["step", "step", "step_async", "is_steady"])
        fate = rng.choice(["answer"] * 6 + ["cancel", "expire"])
        options = {"timeout_s": rng.uniform(0.001, 0.01)} if fate == "expire" else {}
        future = rng.choice(clients).future(f"Counter.{method}", rng.choice(USERS), **options)
        possible += method != "is_steady"
        if fate == "cancel":
            ended.wait(rng.uniform(0, 0.002))
            future.cancel()
            continue
        try:
            assert future.result() is not False
            certain += method != "is_steady"
        except RpcError as error:
            if fate == "answer" or error.code is StatusCode.UNKNOWN:
                raise
    return certain, possible


@pytest.mark.parametrize("seed", [1, 2])
def test_no_count_is_lost_or_given_twice(tmp_path, caplog, monkeypatch, seed):
    def spoil(key):
        if not ended.is_set() and faults.random() < 0.02:
            raise OSError("the database is away")

    monkeypatch.setattr("libevrpc.server.keys.slots.TICK_S", 0.01)
    monkeypatch.setattr("libevrpc.server.keys.handover.TICK_S", 0.01)
    rng, faults = random.Random(seed), random.Random(seed)
    store, given, ended = Store(), [], threading.Event()
    store.before_save = spoil
    with Fleet(tmp_path) as fleet, ThreadPoolExecutor(CALLERS) as pool:
        services = [fleet.serve(Checked(store, given), workers=4, threads=2) for _ in range(3)]
        clients = [fleet.client(each.address) for each in services]
        callers = [
            pool.submit(call_at_random, random.Random(rng.random()), clients, ended)
            for _ in range(CALLERS)
        ]
        try:
            for _ in range(CHANGES):
                server, goal = rng.choice(services[1:]).server, len(given) + rng.randrange(80)
                if rng.random() < 0.5:
                    server.set_ready(rng.random() < 0.5)
                else:
                    server.set_weight(rng.choice([0.2, 1, 5]))
                wait_until(lambda goal=goal: len(given) > goal or any(x.done() for x in callers))
        finally:
            ended.set()
        certain, possible = map(sum, zip(*(each.result() for each in callers), strict=True))
        for each in services:
            wait_until(lambda server=each.server: not server.statistics().unfinished)
        for each in services:
            each.server.stop()
    totals = collections.Counter(user for user, _ in given)
    assert sorted(given) == sorted((key, n + 1) for key in totals for n in range(totals[key]))
    assert (+store.counts, store.loaded, store.faults) == (totals, {}, [])
    assert certain <= len(given) <= possible
    assert "abandoned" not in caplog.text
