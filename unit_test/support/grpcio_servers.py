"""Servers with grpcio's interface, made by grpcio or by libevrpc, and channels to them."""

import asyncio
import contextlib
import gc
import inspect
import os
import re
import threading
from collections import UserString
from concurrent.futures import ThreadPoolExecutor

# Otherwise grpcio would restart its threads at each fork of a later test.
os.environ["GRPC_ENABLE_FORK_SUPPORT"] = "0"

import grpc
import pytest

import libevrpc.grpc
from unit_test.support.leak import JOIN_WITHIN_S, leaked_threads
from unit_test.support.rpc import WAIT_S

KINDS = ("unary_unary", "unary_stream", "stream_unary", "stream_stream")
TEXTS = {
    "request_deserializer": lambda data: UserString(data.decode()),
    "response_serializer": lambda text: text.data.encode(),
}
"""Serializers for messages that are neither bytes nor `str`, which `grpc.aio` encodes itself."""
both = pytest.mark.parametrize("library", [grpc, libevrpc.grpc], ids=["grpcio", "libevrpc"])
"""Runs a test against grpcio's server too, which shows that it claims nothing of our own."""


def handler(kind, function, **serializers):
    return getattr(grpc, f"{kind}_rpc_method_handler")(function, **serializers)


def fixed(service="t.T", **handlers):
    """Return a generic handler as generated code makes it."""
    return grpc.method_handlers_generic_handler(service, handlers)


class Generic(grpc.GenericRpcHandler):
    """Answers with what a function makes of the details of a call."""

    def __init__(self, find):
        self._find = find

    def service(self, handler_call_details):
        return self._find(handler_call_details)


def looked_up(**handlers):
    """Return the same as `fixed`, but the server has to ask for each call."""
    return Generic(fixed(**handlers).service)


ways = pytest.mark.parametrize("way", [fixed, looked_up])


class Site:
    """Starts servers of one library, plain ones or async ones on a loop of their own."""

    def __init__(self, library, stack):
        self.library, self._stack, self._loop = library, stack, None
        self.server = self.address = self.channel = None

    def make(self, *handlers, aio=False, pool=None, **arguments):
        pool = self._stack.enter_context(pool or ThreadPoolExecutor(4))
        if aio:
            self.server = self.run(self.library.aio.server, pool, handlers, **arguments)
        else:
            self.server = self.library.server(pool, handlers, **arguments)
        self._stack.callback(self.run, self.server.stop, None)
        return self.server

    def start(self):
        self.address = f"127.0.0.1:{self.server.add_insecure_port('127.0.0.1:0')}"
        self.run(self.server.start)
        self.channel = self.connect(self.address)

    def serve(self, *handlers, **arguments):
        self.make(*handlers, **arguments)
        self.start()

    def connect(self, address, credentials=None, **arguments):
        arguments["options"] = [
            ("grpc.use_local_subchannel_pool", 1),
            *arguments.get("options", ()),
        ]
        if credentials is None:
            return self._stack.enter_context(grpc.insecure_channel(address, **arguments))
        return self._stack.enter_context(grpc.secure_channel(address, credentials, **arguments))

    def run(self, function, *arguments, **keywords):
        """Call a function of a server; on the loop, if it is of an async one."""
        if function is not self.library.aio.server and not inspect.iscoroutinefunction(function):
            return function(*arguments, **keywords)
        return self.submit(function, *arguments, **keywords).result(WAIT_S)

    def submit(self, function, *arguments, **keywords):
        async def call():
            result = function(*arguments, **keywords)
            return await result if inspect.isawaitable(result) else result

        return asyncio.run_coroutine_threadsafe(call(), self._loop or self._start_loop())

    def _start_loop(self):
        self._loop, ended = asyncio.new_event_loop(), asyncio.Event()

        def run():
            with asyncio.Runner(loop_factory=lambda: self._loop) as runner:
                runner.run(ended.wait())

        thread = threading.Thread(target=run)
        thread.start()
        self._stack.callback(thread.join)
        self._stack.callback(self._loop.call_soon_threadsafe, ended.set)
        return self._loop

    def begin(self, kind="unary_unary", requests=(b"",), method="/t.T/M", channel=None, **options):
        """Start a call; return grpcio's object for it."""
        callee = getattr(channel or self.channel, kind)(method)
        request = iter(requests) if kind.startswith("stream") else requests[0]
        start = callee if kind.endswith("stream") else callee.future
        return start(request, **{"timeout": WAIT_S, **options})

    def call(self, kind="unary_unary", *arguments, **options):
        """Make a call; return its responses, and the object that has its status."""
        call, responses = self.begin(kind, *arguments, **options), []
        with contextlib.suppress(grpc.RpcError):
            responses.extend(call if kind.endswith("stream") else [call.result()])
        return responses, call

    def status(self, *arguments, **options):
        call = self.call(*arguments, **options)[1]
        return call.code().name, call.details()


@pytest.fixture
def library():
    return libevrpc.grpc


@pytest.fixture
def site(library):
    with contextlib.ExitStack() as stack:
        yield Site(library, stack)


@pytest.fixture(autouse=True)
def no_leak():
    """Check only threads: grpcio keeps descriptors, and a thread for `grpc.aio`, for good."""
    before = set(threading.enumerate())
    yield
    gc.collect(1)
    # A thread of grpcio's core that has run Python code stays listed as a dummy.
    lasting = re.compile("_poll_wrapper|^Dummy-")
    before |= {each for each in threading.enumerate() if lasting.search(each.name)}
    assert not leaked_threads(before, JOIN_WITHIN_S)
