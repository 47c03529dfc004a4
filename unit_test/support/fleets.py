"""Centers, servers and clients on threads of this process, and a service that counts by key."""

import collections
import contextlib
import itertools
import math
import shutil
import threading
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest
from launch.process import free_ports

import libevrpc
from center.embed import CenterNode
from libevrpc import PerKey, RpcClient, RpcError, RpcServer
from unit_test.support.rpc import WAIT_S, wait_until

KEYS = tuple(f"user {number}" for number in range(32))
CENTER_SETTINGS = {"slow_start_s": 0, "publish_batch_s": 0, "finalize_wait_s": 0, "threads": 1}
CALM = {"lease_s": 2.0, "patience_s": 3.0, "expiry_s": 50.0}
"""A busy machine costs no leader its lease, and no server its place in the map."""


class Fleet(contextlib.ExitStack):
    """Starts centers at once, and servers and clients on request. All end with the block."""

    def __init__(self, folder, centers=1, **settings):
        super().__init__()
        self._folder = folder
        self._settings = CENTER_SETTINGS | CALM | settings
        self._numbers = itertools.count()
        ports, numbers = free_ports(2 * centers), range(1, centers + 1)
        lines = (f"{each} 127.0.0.1 {ports[each - 1]} {ports[-each]}\n" for each in numbers)
        (folder / "centers_list").write_text("".join(lines))
        self.target = "center://" + ",".join(f"127.0.0.1:{ports[-each]}" for each in numbers)
        self.centers = {}
        self.callback(lambda: [each.stop() for each in self.centers.values()])
        for each in numbers:
            self.start_center(each)
        self.leader()

    def leader(self):
        """Wait until all running centers serve a map of one leader; return its number."""
        seen = set()

        def agree():
            seen.clear()
            statuses = (each.status(WAIT_S) for each in self.centers.values())
            seen.update(each.map_epoch and each.leader for each in statuses)
            return len(seen) == 1 and seen <= self.centers.keys()

        wait_until(agree, what="a leader")
        return seen.pop()

    def start_center(self, number, *, empty=False):
        data = self._folder / f"center-{number}"
        if empty:
            shutil.rmtree(data)
        self.centers[number] = CenterNode(
            number,
            self._folder / "centers_list",
            in_process=True,
            new_cluster=not data.exists(),
            data_dir=str(data),
            **self._settings,
        )
        self.centers[number].start()

    def stop_center(self, number):
        self.centers.pop(number).stop()

    def server(self, listen="127.0.0.1:0", **settings):
        """Return a server that has not started yet."""
        usual = {"registry": self.target, "threads": 1, "report_s": 0.1, "registry_tls": "off"}
        server = RpcServer(listen, state_dir=self._state_dir(), **usual | settings)
        self.callback(server.stop, 0.0)
        return server

    def serve(self, service, **settings):
        """Start a server of an object, which gets the attributes `server` and `address`."""
        service.server = self.server(**settings)
        service.server.add_object(service)
        service.server.start()
        service.address = service.server.address
        return service

    def client(self, target="", **settings):
        settings = {"timeout_s": WAIT_S, "state_dir": self._state_dir()} | settings
        return self.enter_context(RpcClient(target or self.target, **settings))

    def _state_dir(self):
        return str(self._folder / f"state-{next(self._numbers)}")


class Store:
    """The database of the counters. It notes each breach of the promises in `faults`.

    Attributes:
        loaded: the service that has each key in memory.
        before_load, before_save: get the key; they may block or raise.
    """

    def __init__(self):
        self.counts = collections.Counter()
        self.fences = {}
        self.loaded = {}
        self.faults = []
        self.before_load = self.before_save = lambda key: None
        self._lock = threading.Lock()

    def load(self, service, key, fence):
        self.before_load(key)
        with self._lock:
            if key in self.loaded:
                self.faults.append(f"{key} is loaded before it was saved")
            last_fence, last_service = self.fences.get(key, (0, None))
            if not last_fence + (service is not last_service) <= fence < 2**63:
                self.faults.append(f"the fence of {key} goes from {last_fence} to {fence}")
            self.fences[key] = fence, service
            self.loaded[key] = service
            return [self.counts[key]]

    def save(self, service, key, value):
        self.before_save(key)
        with self._lock:
            if self.loaded.pop(key, None) is not service:
                self.faults.append(f"{key} is saved by a server that does not have it")
            self.counts[key] = value.pop()  # A later use of the value fails.


@libevrpc.service(key="user")
class Counter:
    """Counts by key.

    Attributes:
        entered, release: `block` adds its key to the first, and waits for the second.
    """

    address = ""

    def __init__(self, store, size_max=10_000):
        self._store = store
        self._counts = PerKey(self._load, self._save, save_within_s=math.inf, size_max=size_max)
        self.entered, self.release = [], threading.Event()

    def _load(self, user, fence):
        return self._store.load(self, user, fence)

    def _save(self, user, value):
        self._store.save(self, user, value)

    def where(self, user: str) -> str:
        return self.address

    def add(self, user: str) -> int:
        with self._counts.hold(user) as value:
            value[0] += 1
            return value[0]

    async def add_async(self, user: str) -> int:
        async with self._counts.hold(user) as value:
            value[0] += 1
            return value[0]

    def read(self, user: str) -> int:
        with self._counts.hold(user, shared=True) as value:
            return value[0]

    def block(self, user: str) -> int:
        with self._counts.hold(user) as value:
            self.entered.append(user)
            self.release.wait(2 * WAIT_S)
            value[0] += 1
            return value[0]

    def download(self, user: str) -> Iterator[int]:
        yield self.add(user)
        self.release.wait(2 * WAIT_S)
        yield self.add(user)

    def upload(self, user: str, items: Iterable[int]) -> int:
        return [self.add(user) for _ in items][-1]

    def chat(self, user: str, items: Iterable[int]) -> Iterator[int]:
        for _ in items:
            yield self.add(user)


def owners_among(where, *services, keys=KEYS):
    """Wait until exactly these services share the keys; return the one of each key."""
    by_address, found = {each.address: each for each in services}, {}

    def are_shared():
        before = dict(found)
        found.update((key, where(key)) for key in keys)
        return found == before and set(found.values()) == set(by_address)

    wait_until(are_shared, what=lambda: f"the owners {set(by_address)}, not {set(found.values())}")
    return {key: by_address[address] for key, address in found.items()}


def keys_of(service, owners):
    return [key for key, owner in owners.items() if owner is service]


@contextlib.contextmanager
def counting(*functions):
    """Call each function for its share of `KEYS` during the block; require counts without a gap."""
    counts, ended = {}, threading.Event()

    def work(number):
        for key in itertools.cycle(KEYS[number :: len(functions)]):
            count = functions[number](key)
            assert count == counts.get(key, count - 1) + 1, key
            counts[key] = count
            if ended.wait(0.001) and len(counts) == len(KEYS):
                return

    with ThreadPoolExecutor(len(functions)) as pool:
        futures = [pool.submit(work, number) for number in range(len(functions))]
        try:
            wait_until(lambda: len(counts) == len(KEYS) or any(each.done() for each in futures))
            yield counts
        finally:
            counts.update(dict.fromkeys({*KEYS} - {*counts}, 0))
            ended.set()
        for each in futures:
            each.result()


def fails(code, words=""):
    """Return a context manager that requires an RpcError of this status, with these words."""
    return pytest.raises(RpcError, match=f"(?s)^{code}.*{words}")
