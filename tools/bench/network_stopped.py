"""Run the server and the client with which network.py measures streams that are never read."""

import asyncio
import threading
import time
from collections.abc import AsyncIterable, AsyncIterator, Coroutine, Iterator
from contextlib import contextmanager
from typing import Any, cast

from network_child import announce, obey, play

import libevrpc
from libevrpc import aio

MESSAGE_BYTES = 64 * 1024
SHORT_PAUSE_S = 0.01
SHORT_TIMEOUT_S = 10.0


class Source:
    """Makes messages, and counts them."""

    made = 0

    async def messages(self) -> AsyncIterator[bytes]:
        """Yield for ever. Each message is a new object, or a queue of them would cost nothing."""
        while True:
            self.made += 1
            yield b"x" * MESSAGE_BYTES


@libevrpc.service
class Stopped:
    def __init__(self) -> None:
        self._source, self._running = Source(), 0

    @contextmanager
    def _counted(self) -> Iterator[None]:
        self._running += 1
        try:
            yield
        finally:
            self._running -= 1

    async def down(self) -> AsyncIterator[bytes]:
        with self._counted():
            async for message in self._source.messages():
                yield message

    async def up(self, messages: AsyncIterable[bytes]) -> None:
        with self._counted():
            await asyncio.Event().wait()

    async def short(self) -> None:
        return None

    async def counts(self) -> tuple[int, int]:
        """Return the handlers of streams that run, and the messages that they have made."""
        return self._running, self._source.made


def serve() -> None:
    """Serve on loopback."""
    server = libevrpc.RpcServer("127.0.0.1:0")
    server.add_object(Stopped())
    server.run(started=lambda: announce(server.address))


class Caller:
    """The orders of a client. Its calls go on between the orders, on a loop in another thread."""

    def __init__(self, wire: str) -> None:
        self._wire, self._source, self._loop = wire, Source(), asyncio.new_event_loop()
        self._kept: list[object] = []  # a stream or a task that is dropped ends
        self._took: list[float] = []
        self._errors: list[str] = []
        self._timing = False
        threading.Thread(target=self._loop.run_forever, daemon=True).start()

    def _run[T](self, work: Coroutine[Any, Any, T]) -> T:
        return asyncio.run_coroutine_threadsafe(work, self._loop).result()

    def connect(self, address: str) -> None:
        """Connect, and make a first call."""

        async def connect() -> None:
            self._client = aio.RpcClient(address, wire=cast(Any, self._wire))
            self._streams = self._client.proxy(Stopped)
            self._short = self._client.proxy(Stopped, timeout_s=SHORT_TIMEOUT_S).short
            await self._short()

        self._run(connect())

    def open_streams(self, count: int, down: bool) -> None:
        """Open response streams that are never read, or request streams that never end."""

        async def open_all() -> None:
            for _ in range(count):
                if down:
                    self._kept.append(self._streams.down())
                else:
                    self._kept.append(
                        asyncio.ensure_future(self._streams.up(self._source.messages()))
                    )

        self._run(open_all())

    def made(self) -> int:
        """Return the number of messages that the request streams have taken."""
        return self._source.made

    def server_counts(self) -> tuple[int, int]:
        """See `Stopped.counts`."""
        return self._run(self._client.proxy(Stopped, timeout_s=60).counts())

    def start_timing(self) -> None:
        """Make short calls, one after another, until `stop_timing`."""

        async def time_calls() -> None:
            while self._timing or not self._took:
                began_s = time.monotonic()
                try:
                    await self._short()
                except libevrpc.RpcError as error:
                    self._errors.append(str(error))
                self._took.append(time.monotonic() - began_s)
                await asyncio.sleep(SHORT_PAUSE_S)

        self._took, self._errors, self._timing = [], [], True
        self._timer = asyncio.run_coroutine_threadsafe(time_calls(), self._loop)

    def stop_timing(self) -> tuple[list[float], list[str]]:
        """Wait for the last short call; return the seconds of each, and the errors."""
        self._timing = False
        self._timer.result()
        return self._took, self._errors


def call(wire: str) -> None:
    """Be a client."""
    obey(Caller(wire))


if __name__ == "__main__":
    play(globals())
