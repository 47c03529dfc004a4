"""Serve jobs as a protobuf service, whose handlers pass them to those of the typed service.

All messages are `BytesValue`s, so the service needs no generated code. The first request of a call
holds its job.
"""

from collections.abc import AsyncGenerator, AsyncIterator, Generator, Iterator
from contextlib import aclosing, closing
from typing import cast

import msgspec
from google.protobuf import descriptor_pb2, descriptor_pool
from google.protobuf.descriptor import ServiceDescriptor
from google.protobuf.wrappers_pb2 import BytesValue

from swarm.jobs import Job
from swarm.service import Swarm

METHODS = (
    *("thread", "quick", "inline", "task"),
    *("down", "up", "both", "task_down", "task_up", "task_both"),
)


def describe() -> ServiceDescriptor:
    """Return the descriptor of the service."""
    file = descriptor_pb2.FileDescriptorProto(name="swarm.proto", package="swarm", syntax="proto3")
    file.dependency.append(BytesValue.DESCRIPTOR.file.name)
    service = file.service.add(name="Protobuf")
    for name in METHODS:
        service.method.add(
            name=name,
            input_type=f".{BytesValue.DESCRIPTOR.full_name}",
            output_type=f".{BytesValue.DESCRIPTOR.full_name}",
            client_streaming=name.endswith(("up", "both")),
            server_streaming=name.endswith(("down", "both")),
        )
    pool = descriptor_pool.Default()
    pool.AddSerializedFile(file.SerializeToString())
    descriptor: ServiceDescriptor = pool.FindServiceByName("swarm.Protobuf")
    return descriptor


DESCRIPTOR = describe()


def pack(job: Job) -> BytesValue:
    """Return the request that holds a job."""
    return BytesValue(value=msgspec.msgpack.encode(job))


def unpack(request: BytesValue) -> Job:
    """Return the job in a request."""
    return msgspec.msgpack.decode(request.value, type=Job)


def responses(messages: Iterator[bytes]) -> Iterator[BytesValue]:
    """Yield the messages of a typed handler, and close it when the server closes this stream."""
    with closing(cast(Generator[bytes], messages)):
        for message in messages:
            yield BytesValue(value=message)


def closing_async(messages: AsyncIterator[bytes]) -> aclosing[AsyncGenerator[bytes]]:
    """Return a context manager that closes the generator of an async typed handler."""
    return aclosing(cast(AsyncGenerator[bytes], messages))


class ProtobufSwarm:
    """Has a handler for each of `METHODS`."""

    def __init__(self, typed: Swarm) -> None:
        self._typed = typed

    def thread(self, request: BytesValue) -> BytesValue:
        return BytesValue(value=self._typed.thread(unpack(request)))

    def quick(self, request: BytesValue) -> BytesValue:
        return BytesValue(value=self._typed.quick(unpack(request)))

    def inline(self, request: BytesValue) -> BytesValue:
        return BytesValue(value=self._typed.inline(unpack(request)))

    async def task(self, request: BytesValue) -> BytesValue:
        return BytesValue(value=await self._typed.task(unpack(request)))

    def down(self, request: BytesValue) -> Iterator[BytesValue]:
        yield from responses(self._typed.down(unpack(request)))

    def up(self, requests: Iterator[BytesValue]) -> BytesValue:
        job = unpack(next(requests))
        return BytesValue(value=self._typed.up(job, (each.value for each in requests)))

    def both(self, requests: Iterator[BytesValue]) -> Iterator[BytesValue]:
        job = unpack(next(requests))
        yield from responses(self._typed.both(job, (each.value for each in requests)))

    async def task_down(self, request: BytesValue) -> AsyncIterator[BytesValue]:
        async with closing_async(self._typed.task_down(unpack(request))) as messages:
            async for message in messages:
                yield BytesValue(value=message)

    async def task_up(self, requests: AsyncIterator[BytesValue]) -> BytesValue:
        job = unpack(await anext(requests))
        parts = (each.value async for each in requests)
        return BytesValue(value=await self._typed.task_up(job, parts))

    async def task_both(self, requests: AsyncIterator[BytesValue]) -> AsyncIterator[BytesValue]:
        job = unpack(await anext(requests))
        parts = (each.value async for each in requests)
        async with closing_async(self._typed.task_both(job, parts)) as messages:
            async for message in messages:
                yield BytesValue(value=message)
