"""Serve counters by key, as a typed and a protobuf service, with a store for all processes."""

import asyncio
import math
import os
import time
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass

from google.protobuf import descriptor_pb2, descriptor_pool
from google.protobuf.api_pb2 import Mixin
from google.protobuf.descriptor import ServiceDescriptor
from google.protobuf.wrappers_pb2 import Int64Value

import libevrpc
from libevrpc import RpcError, StatusCode
from swarm.history import WRITE_THROUGH, Used
from swarm.stage import stage

SIZE_MAX = 3
"""Fewer values than a process has keys, so that it evicts."""
HOLD_S, SAVE_S = 0.002, 0.02
"""Time for a second holder, or for an owner that loads too early, to be caught."""


def access_store(key: str, fence: int, count: int = 0) -> int | None:
    """Raise a key's fence, write a count unless it is 0, and return the stored count.

    Return None, and change nothing, if the store has seen a higher fence. Each access appends a
    line and replays the file up to it, so a frozen process holds no lock that would stop others.
    """
    with (stage().folder / f"{key}.count").open("a+b", buffering=0) as file:
        file.write(b"%d %d\n" % (fence, count))
        lines = os.pread(file.fileno(), file.tell(), 0).splitlines()
    highest = stored = 0
    for line in lines:
        its_fence, its_count = map(int, line.split())
        if its_fence >= highest:
            highest, stored = its_fence, its_count or stored
    return stored if highest == fence else None


def fenced(key: str, fence: int, count: int = 0) -> int:
    """Do `access_store`, but fail the call of a former owner with ABORTED."""
    if (stored := access_store(key, fence, count)) is None:
        raise RpcError(StatusCode.ABORTED, f"the store refuses the fence {fence} of {key}")
    return stored


@dataclass
class Add:
    """Asks to add 1. `name` is the call's own, and begins with the caller's identity."""

    key: str
    name: str


@dataclass
class Count:
    """Is the value of a key."""

    value: int
    fence: int


@libevrpc.service(name="Counter", key="add.key")
class Counter:
    """Adds 1 in each call, and answers with the sum. The methods are named like `Swarm`'s."""

    def __init__(self) -> None:
        self._counts: libevrpc.PerKey[str, Count]
        if stage().setup.async_store:
            self._counts = libevrpc.PerKey(
                self._load_async, self._save_async, save_within_s=math.inf, size_max=SIZE_MAX
            )
        else:
            self._counts = libevrpc.PerKey(
                self._load, self._save, save_within_s=math.inf, size_max=SIZE_MAX
            )

    def _load(self, key: str, fence: int) -> Count:
        stage().record(Used("load", key, os.getpid(), fence=fence))
        return Count(fenced(key, fence), fence)

    def _save(self, key: str, count: Count, pause_s: float = SAVE_S) -> None:
        time.sleep(pause_s)
        if not key.startswith(WRITE_THROUGH):
            access_store(key, count.fence, count.value)
        stage().record(Used("save", key, os.getpid(), count.value))

    async def _load_async(self, key: str, fence: int) -> Count:
        await asyncio.sleep(0)
        return self._load(key, fence)

    async def _save_async(self, key: str, count: Count) -> None:
        await asyncio.sleep(SAVE_S)
        self._save(key, count, 0)

    def _commit(self, add: Add, count: Count, value: int) -> int:
        setup, controller = stage().setup, libevrpc.current_controller()
        if (setup.tokens or setup.tls) and controller.identity != add.name[0]:
            stage().report("context", f"{add.name} has the identity {controller.identity}")
        stage().record(Used("add", add.key, os.getpid(), value, name=add.name))
        if add.key.startswith(WRITE_THROUGH):
            fenced(add.key, count.fence, value)
        count.value = value
        return value

    def thread(self, add: Add) -> int:
        with self._counts.hold(add.key) as count:
            before = count.value
            time.sleep(HOLD_S)
            return self._commit(add, count, before + 1)

    async def task(self, add: Add) -> int:
        async with self._counts.hold(add.key) as count:
            before = count.value
            await asyncio.sleep(HOLD_S)
            return self._commit(add, count, before + 1)

    def down(self, add: Add) -> Iterator[int]:
        """Send a message before the count, so that a hand-over can meet an open stream."""
        yield 0
        time.sleep(SAVE_S)
        yield self.thread(add)

    async def task_down(self, add: Add) -> AsyncIterator[int]:
        yield 0
        await asyncio.sleep(SAVE_S)
        yield await self.task(add)


def describe() -> ServiceDescriptor:
    """Return the descriptor of `ProtobufCounter`, whose `Mixin` is merely a pair of strings."""
    file = descriptor_pb2.FileDescriptorProto(name="tally.proto", package="swarm", syntax="proto3")
    file.dependency.extend(each.DESCRIPTOR.file.name for each in (Mixin, Int64Value))
    service = file.service.add(name="Tally")
    request, response = (f".{each.DESCRIPTOR.full_name}" for each in (Mixin, Int64Value))
    for name in "thread", "task":
        service.method.add(name=name, input_type=request, output_type=response)
    pool = descriptor_pool.Default()
    pool.AddSerializedFile(file.SerializeToString())
    descriptor: ServiceDescriptor = pool.FindServiceByName("swarm.Tally")
    return descriptor


TALLY = describe()


class ProtobufCounter:
    """Has counters of its own. The field `root` of a request is its key."""

    def __init__(self) -> None:
        self._typed = Counter()

    def thread(self, request: Mixin) -> Int64Value:
        return Int64Value(value=self._typed.thread(Add(request.root, request.name)))

    async def task(self, request: Mixin) -> Int64Value:
        return Int64Value(value=await self._typed.task(Add(request.root, request.name)))
