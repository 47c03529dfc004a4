"""Start, stop, restart and kill one server, which has a relay in front of its ports."""

import asyncio
import os
import signal
import sys
import time
from contextlib import suppress

import psutil
from launch.process import Process, ServiceError

from swarm.drawing import LONG_S
from swarm.relay import Relay
from swarm.server import NODE_VARIABLE
from swarm.stage import CENTER_PORT, stage

STOP_S = 25.0
"""Longest graceful stop. It is above any backlog, and below `drain_s`, which no stop needs."""
LOOK_S = 0.05


class Node:
    """Controls one server. One asyncio loop, whose thread must outlive the server."""

    def __init__(self, number: int) -> None:
        self.number = number
        self.addresses = stage().process_addresses(number)
        ports = stage().ports(number)
        self.relay = Relay(stage().relay_host, stage().host, ports, stage().setup.delay_s)
        self.relay_address = f"{stage().relay_host}:{ports[0]}"
        self.center_relay = Relay(stage().relay_host, stage().host, [CENTER_PORT], 0)
        words = [sys.executable, "-m", "libevrpc", "serve", "swarm.server:make_server"]
        self._process = Process(
            [*words, "--log-level", "warning"],
            stage().folder / f"server-{number}.log",
            {NODE_VARIABLE: str(number), "PYTHONPATH": os.environ["PYTHONPATH"]},
            # The current folder comes first in the search path, and may hold another libevrpc.
            around=["env", "--chdir", str(stage().folder)],
        )

    async def start(self) -> None:
        """Start the server, and wait until it listens."""
        self._process.start()
        await asyncio.to_thread(self._process.first_line)
        self.relay.listen()

    async def stop(self) -> None:
        """Send SIGTERM, and wait for the end.

        Raises:
            ServiceError: the stop takes longer than `STOP_S`.
        """
        await self.relay.stop_listening()  # It would hide that the server's port is closed.
        self._process.signal(signal.SIGTERM)
        if status := await asyncio.to_thread(self._process.wait, STOP_S):
            stage().report("stop", f"server {self.number} ends with the status {status}")

    async def replace_children(self) -> None:
        """Send SIGHUP, and wait until new children have replaced all the old ones."""
        old = self.serving_pids()
        self._process.signal(signal.SIGHUP)
        await self._wait_for_successors(old)

    async def kill(self, pid: int) -> None:
        """Send SIGKILL to one of `serving_pids`, and wait until it has a successor."""
        if stage().setup.processes:
            os.kill(pid, signal.SIGKILL)
            await self._wait_for_successors([pid])
        else:
            await self.relay.stop_listening()
            await asyncio.to_thread(self._process.kill)
            await self.start()

    def kill_all(self) -> None:
        """End all processes of the server at once, if it still runs."""
        if self._process.alive:
            os.killpg(self._process.pid, signal.SIGKILL)
            self._process.wait()

    def serving_pids(self) -> list[int]:
        """Return the processes that serve calls, which are those without children."""
        parent = psutil.Process(self._process.pid)
        parents = {parent.pid: 0}
        for child in parent.children(recursive=True):
            with suppress(psutil.NoSuchProcess):
                parents[child.pid] = child.ppid()
        return sorted(parents.keys() - parents.values())

    async def _wait_for_successors(self, old: list[int]) -> None:
        until_s = time.monotonic() + LONG_S
        while any(map(psutil.pid_exists, old)) or not await self._all_listen():
            if time.monotonic() > until_s:
                raise ServiceError(f"server {self.number} has not replaced the processes {old}")
            await asyncio.sleep(LOOK_S)

    async def _all_listen(self) -> bool:
        for port in stage().ports(self.number)[1:]:
            try:
                _, writer = await asyncio.open_connection(stage().host, port)
            except OSError:
                return False
            writer.close()
        return True
