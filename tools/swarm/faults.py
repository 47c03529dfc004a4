"""Disturb the servers, their links and the clients, with one fault at a time."""

import asyncio
import itertools
import os
import signal
import time
from typing import get_args

from libevrpc import RpcClient, aio
from swarm.callers import Callers
from swarm.calls import Call
from swarm.drawing import Backlog, CallFault, Dice, Fault, Method
from swarm.history import Called, Struck
from swarm.jobs import Job
from swarm.nodes import Node
from swarm.server import Control
from swarm.service import BATCH_SIZE, SCARCE_PLACES
from swarm.stage import EXPIRY_S, stage

BACKLOG_S = 7
"""Longer than the 5 s for which a stop waits for its threads in any case."""
FLOOD_S = 0.8
FLOOD_SLEEP_S = 0.08
FLOOD_TIMEOUT_S = 0.25
FLOOD_CALLS_MAX = 300
"""Far below `queue_max`, whose refusals would hit patient calls too."""
STALLED_SLEEP_S = 0.6
STALLED_TIMEOUT_S = 0.8
"""Above `STALLED_SLEEP_S`, so the server's own deadline does not stop a call that arrives late."""
STALL_AFTER_EXPIRY_S = 0.3
SILENCE_S = 2 * EXPIRY_S


class Faults:
    """Plays the faults of a seed. One asyncio loop."""

    def __init__(self, nodes: list[Node], callers: Callers | None = None) -> None:
        self._nodes = nodes
        self._callers = callers
        self._dice = Dice(f"{stage().setup.seed}/faults")
        self._numbers = itertools.count()

    async def play(self) -> None:
        """Play faults for the seed's time, and then its stop with a backlog, if it has one."""
        setup, dice = stage().setup, self._dice
        faults = [each for each in setup.faults if each not in get_args(CallFault)]
        if not setup.processes:
            faults = ["sigterm" if each == "sighup" else each for each in faults]
        # The time suffices for only a few faults, so none is repeated before all have been played.
        order = itertools.cycle(dice.sample(faults, len(faults)))
        until_s = time.monotonic() + setup.seconds
        while time.monotonic() < until_s:
            await asyncio.sleep(dice.uniform(0.05, 0.3))
            if faults:
                await self._strike(next(order), dice.choice(self._nodes))
        if setup.backlog is not None:
            await self._stop_with_backlog(setup.backlog, dice.choice(self._nodes))

    async def _strike(self, fault: Fault, node: Node) -> None:
        began_s, killed = time.monotonic(), 0
        match fault:
            case "close":
                assert self._callers is not None
                await self._callers.replace_a_client(self._dice)
            case "stall":
                with node.relay.stalled():
                    await asyncio.sleep(self._dice.choice([0.1, 0.4]))
            case "long_stall":
                await self._stall_past_deadlines(node)
            case "overload":
                await asyncio.to_thread(self._flood, self._dice.choice(node.addresses))
            case "cut":
                node.relay.cut()
            case "sigstop" | "freeze":
                frozen = self._dice.choice(node.serving_pids())
                os.kill(frozen, signal.SIGSTOP)
                pause_s = SILENCE_S if fault == "freeze" else self._dice.choice([0.1, 0.5, 1.5])
                await asyncio.sleep(pause_s)
                os.kill(frozen, signal.SIGCONT)
            case "cut_off":
                node = self._nodes[0]
                with node.center_relay.stalled():
                    await asyncio.sleep(SILENCE_S)
            case "drain" | "weight" | "unready":
                address = self._dice.choice(node.addresses)
                async with aio.RpcClient(address, **stage().direct_settings()) as client:
                    await client.proxy(Control).steer(fault, True)
                    await asyncio.sleep(self._dice.choice([0.02, 0.3, 1.0]))
                    await client.proxy(Control).steer(fault, False)
            case "sigterm":
                await node.stop()
                await node.start()
            case "sighup":
                await node.replace_children()
            case "sigkill":
                killed = self._dice.choice(node.serving_pids())
                await node.kill(killed)
        stage().record(Struck(fault, node.number, began_s, time.monotonic(), killed))

    def _name(self, role: str) -> str:
        return f"a-{role}-{next(self._numbers)}"

    async def _stall_past_deadlines(self, node: Node) -> None:
        """Stall a link until slow async calls have expired in it, and keep their client open."""
        async with aio.RpcClient(node.relay_address, **stage().direct_settings()) as client:
            control = client.proxy(Control)
            await control.work()  # This opens the connection.
            calls = []
            for _ in range(4):
                job = Job(self._name("stalled"), sleep_s=STALLED_SLEEP_S)
                record = Called(job.name, "stalled", method="task", style="awaited")
                record.timeout_s = STALLED_TIMEOUT_S
                calls.append(Call(client, job, record))
            with node.relay.stalled():
                await asyncio.gather(*(call.wait() for call in calls))
                await asyncio.sleep(STALL_AFTER_EXPIRY_S)
            # Closing the client would cancel the handlers, and thus hide a missing cancellation.
            await asyncio.sleep(STALLED_SLEEP_S + 0.1)

    def _flood(self, address: str) -> None:
        """Send a slow method three times what it can do, with short deadlines.

        Patient calls go in between, from the same client and from a bystander.
        """
        setup = stage().setup
        places: dict[Method, int] = {
            "thread": setup.workers or FLOOD_CALLS_MAX,
            "batch": BATCH_SIZE,
            "task_batch": BATCH_SIZE,
            "scarce": SCARCE_PLACES,
        }
        method = self._dice.choice(list(places))
        count = min(int(3 * places[method] * FLOOD_S / FLOOD_SLEEP_S), FLOOD_CALLS_MAX)
        settings = stage().direct_settings()
        # A retry would change the order of the calls. Only a connection's age makes one necessary.
        ordered = settings if setup.age_s else settings | {"retries_max": 0}
        with (
            RpcClient(address, **ordered) as flooder,
            RpcClient(address, **settings) as bystander,
        ):
            flooder.call("Control.work")  # This opens the connection.
            endings = []
            for number in range(count):
                job = Job(self._name("flood"), sleep_s=FLOOD_SLEEP_S)
                record = Called(job.name, "flood", method=method, style="future")
                match number % 15:
                    case 4:
                        record.style = "oneway"
                        Call(flooder, job, record).block()
                    case 9:
                        endings.append(Call(flooder, job, record).send())
                    case 14:
                        record.role = "bystander"
                        endings.append(Call(bystander, job, record).send())
                    case _:
                        record.timeout_s = FLOOD_TIMEOUT_S
                        endings.append(Call(flooder, job, record).send())
                time.sleep(FLOOD_S / count)
            for finish in endings:
                finish()

    async def _stop_with_backlog(self, kind: Backlog, node: Node) -> None:
        """Stop a server gracefully while it has `BACKLOG_S` of work for which nobody waits."""
        address = self._dice.choice(node.addresses)
        async with aio.RpcClient(address, **stage().direct_settings()) as client:
            for job, record in self._backlog(kind):
                await Call(client, job, record).wait()
            await client.proxy(Control).work()  # The server reads this call after the others.
            reloads = stage().setup.processes and self._dice.chance(0.5)
            await self._strike("sighup" if reloads else "sigterm", node)

    def _backlog(self, kind: Backlog) -> list[tuple[Job, Called]]:
        if kind == "abandoned":
            job = Job(self._name("backlog"), sleep_s=BACKLOG_S + 1)
            return [(job, Called(job.name, "backlog", style="awaited", timeout_s=1))]
        count, sleep_s = {
            "thread": (stage().setup.workers * BACKLOG_S, 1),
            "batch": (BATCH_SIZE * BACKLOG_S, 1),
            "task": (4, BACKLOG_S),
        }[kind]
        jobs = [Job(self._name("backlog"), sleep_s=sleep_s) for _ in range(count)]
        return [(job, Called(job.name, "backlog", method=kind, style="oneway")) for job in jobs]
