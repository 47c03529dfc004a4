"""Keep both servers busy with drawn calls, from threads and from tasks."""

import asyncio
import itertools
import threading
import time
from collections.abc import Iterator
from typing import get_args

from libevrpc import RpcClient, aio
from swarm import protobuf_service
from swarm.calls import Call, Client, close
from swarm.drawing import MIB, CallFault, Dice, StreamMethod, Style
from swarm.history import Called
from swarm.jobs import Job
from swarm.stage import IDENTITIES, stage, without_zeros

THREADS = 8
TASKS = 8
BURST_S = 0.125
"""Callers that rest all resume at a multiple of this time, so their calls come in bursts."""
TRICKLE_S = 8.0
"""How long a slow response stream would last if nothing enforced its deadline."""
TRICKLE_MESSAGES = 200


def draw_size(dice: Dice) -> int:
    """Return the size of a message. Messages of megabytes are rare, because they take long."""
    longest = stage().setup.long_bytes
    is_long = dice.chance(0.5 if longest < MIB else 0.1)
    return int(longest * dice.random() ** 2) if is_long else 0


def draw_call(dice: Dice, name: str, style: Style, client: Client) -> Call:
    """Return a call with some of the seed's features and faults."""
    setup = stage().setup

    def suffers(fault: CallFault) -> bool:
        return fault in setup.faults and dice.chance(0.15)

    record = Called(name, method=dice.choice(setup.methods), style=style)
    if record.method in protobuf_service.METHODS:
        record.service = dice.choice(setup.services)
    if record.method not in get_args(StreamMethod):
        record.idempotent = dice.chance(0.3)
    elif style != "awaited":
        record.style = "blocking"
    job = Job(name, size=draw_size(dice), count=dice.choice([0, 1, 3, 6]), fails=suffers("raise"))
    job.ballast = job.make_ballast(draw_size(dice))
    job.sleep_s = dice.choice([0, 0, 0.002, 0.01, 0.04])
    if suffers("deadline"):
        record.timeout_s = dice.uniform(0.001, 0.06)
        if record.reads_stream and dice.chance(0.5):
            record.timeout_s = dice.uniform(0.05, 0.2)
            job.size, job.count, job.sleep_s = 0, TRICKLE_MESSAGES, TRICKLE_S
    return Call(
        client,
        job,
        record,
        cancel_s=dice.uniform(0, 0.04) if suffers("cancel") else None,
        key=dice.choice(["", "x", "y", "z"]) if setup.keys else "",
        collect=list if dice.chance(0.5) else iter,
    )


class Callers:
    """Calls until `finish`. Its methods belong to the player's loop."""

    def __init__(self) -> None:
        self._warm = threading.Event()
        self._over = threading.Event()
        places = itertools.product((False, True), IDENTITIES)
        self._clients = {place: self._new_client(*place) for place in places}
        styles = stage().setup.styles
        self._threads: list[threading.Thread] = []
        if plain := [style for style in styles if style != "awaited"]:
            self._threads += [
                threading.Thread(target=self._block, args=(number, plain), daemon=True)
                for number in range(THREADS)
            ]
        if "awaited" in styles:
            self._threads.append(threading.Thread(target=self._run_tasks, daemon=True))

    async def start(self) -> None:
        """Start the callers, and wait until a first call has ended, which imports many modules."""
        for thread in self._threads:
            thread.start()
        await asyncio.to_thread(self._warm.wait)

    async def finish(self) -> None:
        """Let each caller finish its call. The clients stay open."""
        self._over.set()
        for thread in self._threads:
            await asyncio.to_thread(thread.join)

    async def replace_a_client(self, dice: Dice) -> None:
        """Close one client in the middle of its calls, and give its callers a new one."""
        place = dice.choice(list(self._clients))
        old, self._clients[place] = self._clients[place], self._new_client(*place)
        await close(old)

    async def close(self) -> None:
        """Close all clients."""
        await asyncio.gather(*map(close, self._clients.values()))

    @staticmethod
    def _new_client(is_async: bool, identity: str) -> Client:
        settings = stage().balancing_settings(identity)
        settings |= without_zeros(calls_per_connection_max=stage().setup.client_places)
        return (aio.RpcClient if is_async else RpcClient)(stage().target(), **settings)

    def _calls(self, number: int, styles: list[Style]) -> Iterator[tuple[Call, bool]]:
        """Yield the calls of one caller, and whether it rests after each."""
        dice = Dice(f"{stage().setup.seed}/{number}")
        identity = IDENTITIES[number % len(IDENTITIES)]
        for count in itertools.count():
            if self._over.is_set():
                return
            style = dice.choice(styles)
            client = self._clients[style == "awaited", identity]
            # Nothing else slows a sender of one-way calls, which would fill the server's queue.
            rests = style == "oneway" or count % 10 == 0
            yield draw_call(dice, f"{identity}{number}-{count}", style, client), rests
            self._warm.set()

    def _block(self, number: int, styles: list[Style]) -> None:
        for call, rests in self._calls(number, styles):
            call.block()
            if rests:
                time.sleep(-time.monotonic() % BURST_S)

    async def _wait(self, number: int) -> None:
        for call, rests in self._calls(number, ["awaited"]):
            await call.wait()
            await asyncio.sleep(-time.monotonic() % BURST_S if rests else 0)

    def _run_tasks(self) -> None:
        async def run_all() -> None:
            await asyncio.gather(*map(self._wait, range(THREADS, THREADS + TASKS)))

        asyncio.run(run_all())
