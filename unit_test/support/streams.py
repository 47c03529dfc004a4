"""A service with all four kinds of methods, with plain handlers and with coroutines."""

import asyncio
import itertools
import queue
import threading

from google.protobuf import descriptor_pool
from google.protobuf.descriptor_pb2 import FileDescriptorProto
from google.protobuf.wrappers_pb2 import BytesValue

from libevrpc import RpcError, StatusCode
from unit_test.support.rpc import WAIT_S

_TYPES = dict.fromkeys(("input_type", "output_type"), ".google.protobuf.BytesValue")
_METHODS = [
    {"name": name, "client_streaming": number > 1, "server_streaming": bool(number % 2), **_TYPES}
    for number, name in enumerate(("One", "Down", "Up", "Both"))
]
_FILE = FileDescriptorProto(
    name="kinds.proto",
    package="kinds",
    dependency=["google/protobuf/wrappers.proto"],
    service=[{"name": "Kinds", "method": _METHODS}],
)
KINDS = (
    descriptor_pool.Default().AddSerializedFile(_FILE.SerializeToString()).services_by_name["Kinds"]
)
BLOCK = bytes(64 * 1024)


def message(value=b""):
    return BytesValue(value=value)


def checked(request):
    if request.value == b"fail":
        raise RpcError(StatusCode.NOT_FOUND, "as asked: 100% \u00fc", details={"why": "asked"})
    return request


class Kinds:
    """Down sends the words of its request, or blocks without end; Up counts bytes; others echo."""

    DESCRIPTOR = KINDS

    def __init__(self):
        self.sent = 0
        self.entered = threading.Event()
        self.ended = queue.SimpleQueue()

    def one(self, request, controller):
        self.entered.set()
        controller.response_fields = dict(controller.metadata)
        if request.value == b"wait":
            self.ended.put(controller.wait_cancelled(WAIT_S))
        return checked(request)

    def down(self, request, controller):
        controller.response_fields = dict(controller.metadata)
        try:
            for each in request.value.split() or itertools.repeat(BLOCK):
                self.sent += len(each)
                yield checked(message(each))
        finally:
            self.ended.put("down")

    def up(self, requests):
        return message(b"%d" % sum(len(checked(each).value) for each in requests))

    def both(self, requests):
        try:
            yield from map(checked, requests)
        finally:
            self.ended.put("both")


class AsyncKinds(Kinds):
    async def one(self, request, controller):
        if request.value != b"wait":
            return super().one(request, controller)
        try:
            self.entered.set()
            return await asyncio.sleep(WAIT_S)
        finally:
            self.ended.put(controller.cancelled)

    async def down(self, request, controller):
        for each in super().down(request, controller):
            yield each

    async def up(self, requests):
        return message(b"%d" % sum([len(checked(each).value) async for each in requests]))

    async def both(self, requests):
        try:
            async for each in requests:
                yield checked(each)
        finally:
            self.ended.put("both")
