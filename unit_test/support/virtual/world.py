"""The fixture `world`: real clients and servers in virtual time, connected in memory.

A test with the mark `virtual` is written like a live test, with threads, asyncio, blocking calls
and default settings. But only one of its threads runs at a time, computing takes no time, and the
clock jumps when all threads wait. So the test can assert exact times, and waits cost nothing.

Other processes and libraries that wait in C (grpcio, ZeroMQ, uvloop, `ssl.SSLSocket`) cannot take
part. Loops are never handed over to workers or to asyncio. Threads are never preempted; for that,
see unit_test/races.
"""

import contextlib
import gc
import itertools
import math
import random
from collections import deque
from collections.abc import Iterator

import pytest

from libevrpc.clock import monotonic_s
from libevrpc.server.executors.executors import Executors
from libevrpc.server.executors.workers import WorkerPool
from unit_test.support.virtual import waits
from unit_test.support.virtual.network import Link, Network
from unit_test.support.virtual.scheduler import Scheduler, never

PRECISION_S = 0.005
"""Times are exact but for this, since epoll rounds each wait up to a millisecond."""
_LAST_THREADS_S = 120.0
"""How long the threads of a finished test may go on."""


class World:
    """What a test in virtual time controls."""

    def __init__(self, scheduler: Scheduler, network: Network) -> None:
        self._scheduler = scheduler
        self._network = network

    @property
    def now_s(self) -> float:
        return self._scheduler.now_s

    def advance(self, span_s: float) -> None:
        """Let `span_s` pass, and the other threads do all that they can until then."""
        self._scheduler.wait(never, span_s, runs_last=True)

    def settle(self) -> None:
        """Let the other threads do all that they can without any time passing."""
        self.advance(0.0)

    @contextlib.contextmanager
    def takes(self, span_s: float, within_s: float = PRECISION_S) -> Iterator[None]:
        """Assert that the block takes `span_s`."""
        began_s = self.now_s
        yield
        assert self.now_s - began_s == pytest.approx(span_s, abs=within_s)

    def wakeups_within(self, span_s: float) -> dict[str, int]:
        """Let `span_s` pass, and return how often each thread has woken, by its name."""
        self.settle()
        self._scheduler.wakeups.clear()
        self.advance(span_s)
        return dict(self._scheduler.wakeups)

    def link(self, address: str) -> Link:
        """Return the link between the server at `address` and its clients."""
        assert address in self._network.links, f"no server has listened at {address!r}"
        return self._network.links[address]


class ManualExecutor:
    """Holds the calls that servers submit to their workers, until the test runs them."""

    def __init__(self, world: World, patch: pytest.MonkeyPatch) -> None:
        self._world = world
        self._held = deque()
        self._submit = WorkerPool.submit

        def hold(pool, calls):
            self._held.extend((pool, call) for call in calls)
            return True

        patch.setattr(WorkerPool, "submit", hold)

    @property
    def waiting(self) -> int:
        """The calls that have arrived by now and were not run."""
        self._world.settle()
        return len(self._held)

    def run(self, position: int = 0) -> None:
        """Run a waiting call, by default the oldest, as far as it gets without time passing."""
        assert position < self.waiting, "no such call waits for a worker"
        pool, call = self._held[position]
        del self._held[position]
        self._submit(pool, [call])
        self._world.settle()


def _seed_all_generators(patch: pytest.MonkeyPatch, stack: contextlib.ExitStack, seed: int) -> None:
    seeds = itertools.count(seed << 32)

    def seed_one(set_seed, generator, given=None):
        set_seed(generator, next(seeds) if given is None else given)

    stack.callback(random.setstate, random.getstate())
    random.seed(next(seeds))
    waits.replace(patch, random.Random, "seed", seed_one)


def is_virtual(item: pytest.Item) -> bool:
    """Return whether the nearer of the marks `virtual` and `live` is the former."""
    kinds = [mark.name for mark in item.iter_markers() if mark.name in ("virtual", "live")]
    return kinds[:1] == ["virtual"]


def pytest_addoption(parser: pytest.Parser) -> None:
    text = "seeds the balancers and back-offs of the tests in virtual time"
    parser.addoption("--virtual-seed", type=int, default=0, help=text)


@pytest.fixture
def world(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[World]:
    """Run the test and its fixtures in virtual time."""
    assert is_virtual(request.node), "the test needs the mark `virtual`"
    with contextlib.ExitStack() as stack:
        # The real time is the start, because the process has stored times of the real clock. It is
        # rounded so that the seconds of budgets begin at the same point of each run.
        scheduler = Scheduler(float(math.ceil(monotonic_s())))
        network = Network(scheduler)
        stack.callback(network.close)
        stack.callback(scheduler.close)
        # The test's own `monkeypatch` is used, so that all patches are undone in the right order.
        waits.install(monkeypatch, stack)
        network.install(monkeypatch)
        _seed_all_generators(monkeypatch, stack, request.config.getoption("virtual_seed"))
        monkeypatch.setattr(WorkerPool, "can_run_loop", lambda *_: False)
        monkeypatch.setattr(Executors, "_offer_to_asyncio", lambda *_: None)
        gc.disable()  # a finalizer could otherwise wait or start a thread within the scheduler
        stack.callback(gc.enable)
        yield World(scheduler, network)
        if not scheduler.closed:
            scheduler.wait(lambda: not scheduler.threads, _LAST_THREADS_S)


@pytest.fixture
def executor(world: World, monkeypatch: pytest.MonkeyPatch) -> ManualExecutor:
    """Let the test decide when the workers of its servers run each call."""
    return ManualExecutor(world, monkeypatch)


def pytest_itemcollected(item: pytest.Item) -> None:
    """Set `world` up before the other fixtures of a virtual test, but after the check for leaks."""
    if is_virtual(item):
        names = [name for name in item.fixturenames if name != "world"]
        names.insert(names.index("no_leak") + 1, "world")
        item.fixturenames = names
