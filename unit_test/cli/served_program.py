"""What the tests of `libevrpc serve` name. It notes its events as files in the current folder."""

import asyncio
import ctypes
import functools
import os
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Protocol

import psutil
from prometheus_client import Counter, Gauge

import libevrpc

VERSION = 1


def note(event):
    Path(f"{event}-{os.getpid()}").touch()


@libevrpc.service
class Work(Protocol):
    def pid(self) -> int: ...
    def version(self) -> int: ...
    def follow(self) -> Iterator[str]: ...
    def hold_the_gil(self, seconds: int, busy: bool) -> None: ...


def wait_while(name):
    while Path(name).exists():
        threading.Event().wait(0.01)


class Worker(Work):
    @libevrpc.on_start
    async def open(self):
        note("starting")
        while Path("wait").exists():
            await asyncio.sleep(0.01)
        if Path("fail").exists():
            raise OSError("no database")
        self.opened_in = os.getpid()
        if Path("slow").exists():
            Gauge("slow", "Takes long").set_function(lambda: wait_while("slow") or 0)
        self.counter = Counter("own_calls", "Calls of pid") if Path("count").exists() else None

    @libevrpc.on_stop
    def close(self):
        note("stopped")
        wait_while("hang")

    def pid(self):
        if self.counter:
            self.counter.inc()
        return self.opened_in

    def version(self):
        return VERSION

    def follow(self):
        yield "first"
        libevrpc.current_controller().wait_stopping()
        yield "last"

    def hold_the_gil(self, seconds, busy):
        note("holding")
        if not busy:
            ctypes.PyDLL(None).sleep(seconds)
        clock = functools.partial(ctypes.PyDLL(None).time, None)
        any(map((clock() + seconds).__le__, iter(clock, None)))  # no Python code runs in here


class Plain:
    def ping(self):
        return "pong"


plain = Plain()


def both():
    return [Worker(), Plain()]


class Opened(Plain):
    """It starts at once, and forks in its hook."""

    @libevrpc.on_start
    def open(self):
        if not (pid := os.fork()):
            process = psutil.Process()  # psutil 6 has renamed the method
            connections = getattr(process, "net_connections", None) or process.connections
            if not any(each.status == "LISTEN" for each in connections()):
                note("portless")
            os._exit(0)
        os.waitpid(pid, 0)

    @libevrpc.on_stop
    def close(self):
        note("closed")


def whole_server():
    server = libevrpc.RpcServer("127.0.0.1:0")
    server.add_object(Plain(), "Whole")
    return server


def needs(argument): ...
async def awaited(): ...
def nothing():
    return []


def broken():
    raise BrokenPipeError("of the program")


def calls_badly():
    raise libevrpc.RpcError(14, "of the program")


if __name__ == "__main__":

    async def main():
        (server := libevrpc.RpcServer("127.0.0.1:0")).add_object(Worker())
        running = asyncio.create_task(server.run_async())
        while not server.addresses:
            await asyncio.sleep(0.01)
        print(f"listening on {server.address}", flush=True)  # noqa: T201
        await running
        note("returned")

    asyncio.run(main())
