"""The servers and the subscribers of rooms.py. Each runs in a process of its own."""

import asyncio
import threading
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import cycle
from typing import Any

import uvloop
from google.protobuf.wrappers_pb2 import StringValue as Text
from network_child import announce, obey, play

import libevrpc
from libevrpc import PerKey, RpcError, aio

RIVAL = "grpc.aio"
HISTORY_MAX = 100

type _Post = Callable[[str, str], Awaitable[object]]
type _Follow = Callable[[str, int], AsyncIterator[Any]]


@dataclass
class Room:
    """The newest texts, and the number of those before them."""

    dropped: int = 0
    texts: list[str] = field(default_factory=list)

    @property
    def count(self) -> int:
        return self.dropped + len(self.texts)


@libevrpc.service(name="Rooms", key="room")
class Rooms:
    """Rooms with subscribers, and a timer that notes how late it is."""

    def __init__(self, is_stored: bool = True) -> None:
        self._rooms = PerKey.stored(Room) if is_stored else PerKey(lambda room, fence: Room())
        self._due_s: dict[str, float] = {}
        self._late_s: list[float] = []

    async def post(self, room: str, text: str) -> int:
        async with self._rooms.hold(room) as state:
            state.texts.append(text)
            if len(state.texts) > HISTORY_MAX:
                del state.texts[0]
                state.dropped += 1
            return state.count

    async def follow(self, room: str, seen: int) -> AsyncIterator[str]:
        def has_news(state: Room) -> bool:
            return state.count > seen

        while True:
            async with self._rooms.hold(room, shared=True, until=has_news) as state:
                news, seen = state.texts[max(0, seen - state.dropped) :], state.count
            for text in news:
                yield text

    async def history(self, room: str) -> list[str]:
        async with self._rooms.hold(room, shared=True) as state:
            return state.texts

    async def remind(self, room: str, delay_s: float) -> None:
        async with self._rooms.hold(room):
            self._due_s[room] = time.time() + delay_s
            self._rooms.call_later(room, delay_s, self._ring)

    async def _ring(self, room: str) -> None:
        async with self._rooms.hold(room):
            self._late_s.append(time.time() - self._due_s[room])

    async def lateness(self, room: str) -> list[float]:
        return self._late_s


def serve(name: str, settings: dict[str, Any]) -> None:
    """Serve rooms that are "stored", in "memory", or the rival's."""
    if name == RIVAL:
        uvloop.run(_serve_rival())
    server = libevrpc.RpcServer("127.0.0.1:0", **settings)
    server.add_object(Rooms(name == "stored"))
    server.run(started=lambda: announce(server.address))


async def _serve_rival() -> None:
    """Give each subscriber a queue. Its messages are protobuf's, with one text."""
    import grpc

    queues: dict[bytes, list[asyncio.Queue[Text]]] = defaultdict(list)
    newest: dict[bytes, Text] = {}  # for the subscribers that come after the first post

    async def post(request: bytes, context: object) -> bytes:
        room, _, text = request.partition(b" ")
        newest[room] = Text(value=text.decode())
        for queue in queues[room]:
            queue.put_nowait(newest[room])
        return b""

    async def follow(room: bytes, context: Any) -> None:
        queues[room].append(queue := asyncio.Queue[Text]())
        if room in newest:
            queue.put_nowait(newest[room])
        while True:
            await context.write(await queue.get())

    methods: dict[str, Any] = {
        "post": grpc.unary_unary_rpc_method_handler(post),
        "follow": grpc.unary_stream_rpc_method_handler(follow, None, Text.SerializeToString),
    }
    server = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler("Rooms", methods)])
    announce(f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}")
    await server.start()
    await server.wait_for_termination()


def _connect(name: str, target: str) -> tuple[_Post, _Follow]:
    """Return the two methods of a client with a connection of its own."""
    if name != RIVAL:
        rooms = aio.RpcClient(target).proxy(Rooms)
        return rooms.post, rooms.follow
    import grpc

    channel = grpc.aio.insecure_channel(target, [("grpc.use_local_subchannel_pool", 1)])
    post: Any = channel.unary_unary("/Rooms/post")
    follow: Any = channel.unary_stream("/Rooms/follow", None, Text.FromString)
    return lambda room, text: post(f"{room} {text}".encode()), lambda room, _: follow(room.encode())


class Gateway:
    """Clients with many subscribers, which resume after any error. It takes orders."""

    def __init__(self, name: str, target: str, rooms: list[str], clients: int = 1) -> None:
        self._loop = uvloop.new_event_loop()
        threading.Thread(target=self._loop.run_forever, daemon=True).start()
        self._seen: list[tuple[str, list[Any]]] = [(room, []) for room in rooms]
        self._received = self._wanted = self._resumed = 0
        self._run(self._begin(name, target, clients))

    def _run(self, steps: Any) -> Any:
        return asyncio.run_coroutine_threadsafe(steps, self._loop).result()

    async def _begin(self, name: str, target: str, clients: int) -> None:
        posts, follows = zip(*(_connect(name, target) for _ in range(clients)), strict=True)
        self._post, self._all_have = posts[0], asyncio.Event()
        subscribers = zip(cycle(follows), self._seen)
        self._tasks = [asyncio.create_task(self._subscribe(f, *each)) for f, each in subscribers]

    async def _subscribe(self, follow: _Follow, room: str, seen: list[Any]) -> None:
        while True:
            with suppress(RpcError):
                async for text in follow(room, len(seen)):
                    seen.append(text)
                    self._received += 1
                    if self._received == self._wanted:
                        self._all_have.set()
            self._resumed += 1
            await asyncio.sleep(0.1)

    def post_to_all(self, text: str, count: int) -> None:
        """Post to the one room, and wait each time until all subscribers have the text."""

        async def post() -> None:
            for _ in range(count):
                self._wanted = self._received + len(self._seen)
                self._all_have.clear()
                await self._post(self._seen[0][0], text)
                await self._all_have.wait()

        self._run(post())

    def count_resumed(self) -> int:
        """Return how many streams have ended."""
        return self._resumed

    def count_wrong(self, histories: dict[str, list[str]]) -> int:
        """Return how many subscribers have not received exactly the history of their room."""
        return sum(seen != histories[room] for room, seen in self._seen)


if __name__ == "__main__":
    play({"serve": serve, "subscribe": lambda *given: obey(Gateway(*given))})
