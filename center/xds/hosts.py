"""Keep the IP addresses of the hosts that servers announce by name."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Collection
from contextvars import Context

from center.lookup import Lookup
from libevrpc.clock import monotonic_s
from libevrpc.observe.failures import Throttle, get_logger

log = get_logger(__name__)

FIRST_WAIT_S = 1.0
"""How long the lists of a host's services wait for its first look-up."""
REFRESH_S = 5.0
REFRESHES_PER_S = 100
"""Of all names together: more than 500 are looked up less often."""
LOOKUPS_MAX = 32
"""At once; each has a thread."""


class Hosts:
    """Has a task for each name, which looks it up again and again. On the asyncio loop.

    A name keeps its last addresses while its look-ups fail.

    Args:
        on_change: called with a name for which `addresses` has another result.
    """

    def __init__(self, on_change: Callable[[str], object]) -> None:
        self._on_change = on_change
        self._addresses: dict[str, tuple[str, ...]] = {}
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._threads = asyncio.Semaphore(LOOKUPS_MAX)
        self._warnings = Throttle()

    def addresses(self, host: str) -> tuple[str, ...] | None:
        """Return the addresses of a name; None while its first look-up is worth waiting for."""
        if host not in self._tasks:
            loop = asyncio.get_running_loop()
            self._tasks[host] = loop.create_task(self._follow(host), context=Context())
        return self._addresses.get(host)

    def keep_only(self, wanted: Collection[str]) -> None:
        """Forget all other names, so that a host that returns is looked up anew."""
        for host in [each for each in self._tasks if each not in wanted]:
            self._tasks.pop(host).cancel()
            self._addresses.pop(host, None)

    async def _follow(self, host: str) -> None:
        overdue = asyncio.get_running_loop().call_later(FIRST_WAIT_S, self._note, host, ())
        try:
            while True:
                async with self._threads:
                    lookup = await _look_up(host)
                if lookup.error and self._warnings.due(monotonic_s()):
                    log.warning("cannot resolve %s for xDS clients: %s", host, lookup.error)
                self._note(host, lookup.addresses)
                await asyncio.sleep(max(REFRESH_S, len(self._tasks) / REFRESHES_PER_S))
        finally:
            overdue.cancel()

    def _note(self, host: str, found: tuple[str, ...]) -> None:
        known = self._addresses.get(host)
        addresses = tuple(sorted(found)) or known or ()  # name servers rotate their answers
        if addresses != known and host in self._tasks:
            self._addresses[host] = addresses
            self._on_change(host)


async def _look_up(host: str) -> Lookup:
    """Resolve a name on a daemon thread; those of asyncio's own resolver would delay the exit."""
    loop, done = asyncio.get_running_loop(), asyncio.Event()

    def on_done() -> None:
        with contextlib.suppress(RuntimeError):  # the center has stopped
            loop.call_soon_threadsafe(done.set)

    lookup = Lookup(host, on_done)
    lookup.start()
    await done.wait()
    return lookup
