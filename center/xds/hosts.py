"""Keep the IP addresses of the hosts that servers announce by name."""

import asyncio
import concurrent.futures
from collections.abc import Callable, Collection
from contextvars import Context

from libevrpc.clock import monotonic_s
from libevrpc.net.resolver import Lookup
from libevrpc.observe.failures import get_logger
from libevrpc.observe.throttle import Throttle

log = get_logger(__name__)

REFRESH_S = 5.0
REFRESHES_PER_S = 100
"""Limit for all names together. With more than 500 names, each is looked up less often."""
LOOKUPS_MAX, SLOW_S = 32, 0.5
"""So many look-ups run at once, each on a thread. One that has taken this long no longer counts,
or names without an answer would hold up all others."""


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
        """Return the addresses of a name; None until its first look-up has ended."""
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
        while True:
            async with self._threads:
                await asyncio.wait([pending := _look_up(host)], timeout=SLOW_S)
            addresses, error = await pending
            if error and self._warnings.due(monotonic_s()):
                log.warning("cannot resolve %s for xDS clients: %s", host, error)
            self._note(host, addresses)
            await asyncio.sleep(max(REFRESH_S, len(self._tasks) / REFRESHES_PER_S))

    def _note(self, host: str, found: tuple[str, ...]) -> None:
        known = self._addresses.get(host)
        addresses = tuple(sorted(found)) or known or ()  # name servers rotate their answers
        if addresses != known:
            self._addresses[host] = addresses
            self._on_change(host)


def _look_up(host: str) -> asyncio.Future[tuple[tuple[str, ...], str]]:
    """Return the addresses of a name, or the reason why it has none.

    `Lookup` has a daemon thread. Those of asyncio's own resolver would delay the center's exit.
    """
    result: concurrent.futures.Future[tuple[tuple[str, ...], str]] = concurrent.futures.Future()
    result.set_running_or_notify_cancel()  # a look-up cannot be cancelled

    def on_done() -> None:
        done = started.pop()  # `Lookup` refers to this function, so the list makes a cycle
        result.set_result((done.addresses, done.error))

    started = [Lookup(host, on_done)]
    started[0].start()
    return asyncio.wrap_future(result)
