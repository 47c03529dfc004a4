"""A server with every kind of handler, clients of it, and a peer that speaks raw bytes."""

import importlib.util
import socket
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest
from launch.process import wait_until as wait_until

from libevrpc import RpcClient, RpcServer, ServerController
from libevrpc.protocols.events import Event, MessageLimits, Reply
from libevrpc.protocols.prpc.codec import PrpcDecoder, encode_request, encode_signed
from libevrpc.protocols.prpc.extensions import INTERNAL_SERVICE, NOTICE_ID, PING_ID
from libevrpc.server.thread_pool import PoolThread

WAIT_S = 10.0
"""Longest a test waits for what must happen."""


def _sample_messages() -> ModuleType:
    """Import the echo sample's messages from their file: samples are no package."""
    path = Path(__file__).resolve().parents[2] / "samples" / "echo" / "echo_pb2.py"
    spec = importlib.util.spec_from_file_location("echo_pb2", path)
    assert spec is not None
    assert spec.loader is not None
    module = sys.modules.get("echo_pb2") or importlib.util.module_from_spec(spec)
    if "echo_pb2" not in sys.modules:
        sys.modules["echo_pb2"] = module
        spec.loader.exec_module(module)
    return module


echo_pb2: Any = _sample_messages()
ECHO = echo_pb2.DESCRIPTOR.services_by_name["EchoService"]


class EchoHandler:
    """Echoes; some texts do more than that."""

    def __init__(self) -> None:
        self.entered = threading.Event()
        self.release = threading.Event()
        self.cancelled = threading.Event()
        self.calls: list[str] = []

    def echo(self, request: Any, controller: ServerController) -> Any:
        text = request.request
        self.calls.append(text)
        if text.startswith("hold"):
            self.entered.set()
            self.release.wait(WAIT_S)
        elif text == "until cancelled":
            self.entered.set()
            if controller.wait_cancelled(WAIT_S):
                self.cancelled.set()
        elif text == "raise":
            raise ValueError("as asked")
        elif text == "exit":
            sys.exit(3)
        elif text == "unprintable":
            raise UnprintableError
        elif text == "wrong type":
            return "a string"
        elif text == "peer":
            text = controller.peer
        return echo_pb2.EchoResponse(response=text)


class UnprintableError(Exception):
    """An exception whose `__str__` raises."""

    def __str__(self) -> str:
        raise RuntimeError("no text")


class Foo:
    """A plain object."""

    limit = 3

    def add(self, *numbers: float, scale: float = 1) -> float:
        return sum(numbers) * scale

    Sum = add

    def who(self, controller: ServerController) -> str:
        return controller.method

    def _hidden(self) -> None:
        raise AssertionError("not served")


class Raw:
    """A peer that sends raw bytes and decodes replies."""

    def __init__(self, address: str) -> None:
        host, _, port = address.rpartition(":")
        self.sock = socket.create_connection((host, int(port)), WAIT_S)
        self._decoder = PrpcDecoder("client", MessageLimits())
        self._events: list[Event] = []

    def send(self, data: bytes) -> None:
        self.sock.sendall(bytes(data))

    def call(self, method: str, body: bytes, call_id: int = 1, **more: Any) -> None:
        service, _, name = method.rpartition(".")
        more.setdefault("timeout_ms", 5000)
        self.send(encode_request(service, name, call_id, body, **more))

    def ping(self) -> None:
        """Send a heartbeat, as our clients do once they have the server's hello."""
        self.send(encode_request(INTERNAL_SERVICE, "Ping", PING_ID, b"", timeout_ms=1000))

    def reply(self) -> Reply:
        """Wait for the next reply that is no notice."""
        while (reply := self.next_reply()).correlation_id == NOTICE_ID:
            pass
        return reply

    def next_reply(self) -> Reply:
        """Wait for the next reply or notice."""
        while True:
            while self._events:
                event = self._events.pop(0)
                if isinstance(event, Reply):
                    return event
            data = self.sock.recv(65536)
            assert data, "the server closed the connection"
            self._events += self._decoder.receive_data(data)

    def closed(self) -> bool:
        """Wait for the server to close; drop what it sends before."""
        try:
            while self.sock.recv(65536):
                pass
        except ConnectionResetError:
            return True
        return True

    def close(self) -> None:
        self.sock.close()


def request(text: str) -> Any:
    return echo_pb2.EchoRequest(request=text)


def body(text: str) -> bytes:
    encoded: bytes = request(text).SerializeToString()
    return encoded


def timeouts_until(was_in_time: Callable[[], object]) -> Iterator[float]:
    """Yield ever longer time-outs, until one has left a handler the time to begin.

    For a live call that is to expire in its handler. On a busy machine it may expire before.
    """
    for timeout_s in (0.2, 1.0, WAIT_S / 2):
        yield timeout_s
        if was_in_time():
            return
    raise AssertionError("each call has expired before its handler began")


def is_postponing(server: RpcServer) -> bool:
    """Return True if a connection of the server is so full of replies that its calls wait."""
    return any(each.calls.postponed for thread in pool_of(server) for each in list(thread.sessions))


def pool_of(server: RpcServer) -> tuple[PoolThread, ...]:
    """Return the pool threads of a server, for tests that look inside."""
    return server._parts.threads.pool  # noqa: SLF001


def token_frame(token: bytes) -> bytes:
    """Return the heartbeat with which a client that has a token begins a connection."""
    return encode_signed(INTERNAL_SERVICE, "Ping", PING_ID, token, 1000)


class Serving:
    """A running server, its handler, and what a test opens beside it."""

    def __init__(self, inline: bool = False, listen: str = "127.0.0.1:0", **settings: Any) -> None:
        self.handler = EchoHandler()
        self.server = RpcServer(listen, **{"debug_errors": True} | settings)
        self.server.add_service(self.handler, ECHO, inline=inline)
        self.server.add_object(Foo())
        self.server.start()
        self.address = self.server.address
        self.pool = pool_of(self.server)
        self._clients: list[RpcClient] = []
        self._raws: list[Raw] = []

    def client(self, target: str | None = None, **settings: Any) -> RpcClient:
        client = RpcClient(target or self.address, **settings)
        self._clients.append(client)
        return client

    def echo(self, **settings: Any) -> Any:
        return self.client(**settings).stub(ECHO).Echo

    def raw(self) -> Raw:
        raw = Raw(self.address)
        self._raws.append(raw)
        return raw

    def close(self) -> None:
        self.handler.release.set()
        for client in self._clients:
            client.close()
        for raw in self._raws:
            raw.close()
        self.server.stop(0.0)


@pytest.fixture
def serve() -> Iterator[Callable[..., Serving]]:
    """Give a function that starts servers; all end with the test."""
    started: list[Serving] = []

    def start(**settings: Any) -> Serving:
        started.append(Serving(**settings))
        return started[-1]

    yield start
    for serving in started:
        serving.close()


@pytest.fixture
def serving(serve: Callable[..., Serving]) -> Serving:
    """Give a server with the default settings."""
    return serve()
