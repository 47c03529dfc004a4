"""Probe the processes at rest for work, places and resources that were not given back."""

import asyncio
import itertools
import time
from collections.abc import Awaitable, Callable, Mapping
from contextlib import AsyncExitStack
from typing import Any

from libevrpc import aio
from swarm import protobuf_service
from swarm.calls import Call
from swarm.drawing import Method, Service
from swarm.history import Called
from swarm.jobs import Job
from swarm.server import Control, process_holdings
from swarm.stage import stage

SETTLE_S = 10.0
"""How long a process may take to come to rest. Only a seed with a violation waits so long."""
LOOK_S = 0.1
SLACK = {"mib": 8, "descriptors": 3, "threads": 1}
"""What a process may keep after its first calls, such as the thread that drives all clients."""

Counts = Mapping[str, int]
_numbers = itertools.count()


async def expect_none(kind: str, place: str, find: Callable[[], Awaitable[Counts]]) -> None:
    """Report a violation unless all counts that `find` returns become 0 within `SETTLE_S`."""
    until_s = time.monotonic() + SETTLE_S
    while left := {name: count for name, count in (await find()).items() if count}:
        if time.monotonic() > until_s:
            stage().report(kind, f"{place} is off by {left}")
            return
        await asyncio.sleep(LOOK_S)


def growth(first: Counts, now: Counts) -> Counts:
    """Return how far each count has grown beyond its slack."""
    return {name: max(0, now[name] - first[name] - SLACK.get(name, 0)) for name in first}


async def check_own_holdings(first: Counts) -> None:
    """Report what the closed clients have left behind in the player."""

    async def find() -> Counts:
        return growth(first, process_holdings())

    await expect_none("leak", "the player", find)


class Probe:
    """Examines the process that serves at one address. One asyncio loop."""

    def __init__(self, address: str) -> None:
        self._address = address
        self._first: Counts = {}

    async def note_holdings(self) -> None:
        """Remember what the process holds before its first job."""
        async with self._client() as client:
            self._first = await client.proxy(Control).holdings()

    async def check_no_work(self) -> None:
        """Report calls that stay in the server's counts."""
        async with self._client() as client:
            await expect_none("work at rest", self._address, client.proxy(Control).work)

    async def close_clients(self) -> None:
        """Close the clients that the server's handlers have made."""
        async with self._client() as client:
            await client.proxy(Control).close_clients()

    async def check_holdings(self) -> None:
        """Report threads, tasks, descriptors and memory that the process has kept."""
        async with self._client() as client:

            async def find() -> Counts:
                return growth(self._first, await client.proxy(Control).holdings())

            await expect_none("leak", self._address, find)

    async def check_limits(self) -> None:
        """Call each method as often at once as its limit allows, so a lost place refuses a call."""
        setup = stage().setup
        async with AsyncExitStack() as stack:
            for method in setup.methods:
                services = setup.services if method in protobuf_service.METHODS else ("typed",)
                if method == "hop":
                    continue  # Its onward calls would take the places of another probe.
                for service in services:
                    client = await stack.enter_async_context(self._client(retry_budget_percent=0))
                    await self._fill(client, service, method)

    async def check_queue(self) -> None:
        """Let calls expire while all workers are held, and report those that keep their places."""
        workers = stage().setup.workers
        async with self._client() as holder, self._client() as client:
            control = client.proxy(Control)

            async def free_workers() -> Counts:
                return {"free workers": workers - await control.count_held()}

            async def further_work() -> Counts:
                counts = await control.work()
                return {name: n - workers * (name != "waiting") for name, n in counts.items()}

            holds = [asyncio.create_task(holder.call("Control.hold")) for _ in range(workers)]
            await expect_none("lost worker", self._address, free_workers)
            async with self._client() as impatient:
                await self._fill(impatient, "typed", "thread", timeout_s=0.1)
                await expect_none("ended calls keep places", self._address, further_work)
            await control.release()
            await asyncio.gather(*holds)

    async def _fill(
        self, client: aio.RpcClient, service: Service, method: Method, timeout_s: float = 0
    ) -> None:
        """Make as many calls at once as the server's limits allow."""
        setup = stage().setup
        calls = []
        for _ in range(min(setup.limit or 2, setup.server_places or 99)):
            job = Job(f"a-probe-{next(_numbers)}", sleep_s=0.01)
            record = Called(job.name, "probe", service, method, "awaited")
            record.timeout_s = timeout_s or record.timeout_s
            calls.append(Call(client, job, record))
        await asyncio.gather(*(call.wait() for call in calls))

    def _client(self, **settings: Any) -> aio.RpcClient:
        return aio.RpcClient(self._address, **stage().direct_settings(), **settings)
