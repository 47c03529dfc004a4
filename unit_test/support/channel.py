"""A server that a test scripts, and a connection whose other end the test holds."""

import contextlib
import socket
import threading
import time
from collections.abc import Callable, Iterator

import pytest

from libevrpc.channel.connection import Connection
from libevrpc.channel.interface import ConnectionOptions
from libevrpc.channel.pending import CallFailure, ClientCall
from libevrpc.net.addresses import Endpoint
from libevrpc.net.eventloop import EventLoop
from libevrpc.protocols.events import MessageLimits, Request
from libevrpc.protocols.prpc.client import PrpcClient
from libevrpc.protocols.prpc.codec import PrpcDecoder
from unit_test.support.rpc import WAIT_S, wait_until


class Fake:
    """A server that passes each request to a function of the test."""

    def __init__(self, answer: Callable[[socket.socket, Request], object]) -> None:
        self._answer = answer
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        self.requests: list[Request] = []
        self._socks: list[socket.socket] = []
        self._closing = False
        self._threads = [threading.Thread(target=self._accept)]
        self._threads[0].start()

    def _accept(self) -> None:
        while True:
            try:
                sock, _ = self._listener.accept()
            except OSError:
                return
            self._socks.append(sock)
            if self._closing:  # it may have looked before this one was there
                _shut(sock)
            thread = threading.Thread(target=self._serve, args=(sock,))
            self._threads.append(thread)
            thread.start()

    def _serve(self, sock: socket.socket) -> None:
        decoder = PrpcDecoder("server", MessageLimits())
        while True:
            try:
                data = sock.recv(65536)
            except OSError:
                return
            if not data:
                return
            for event in decoder.receive_data(data):
                if isinstance(event, Request):
                    self.requests.append(event)
                    try:
                        self._answer(sock, event)
                    except BrokenPipeError, ConnectionResetError:  # the client has gone
                        return

    def close(self) -> None:
        self._closing = True
        self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()
        for sock in list(self._socks):
            _shut(sock)
        for thread in self._threads:
            thread.join(WAIT_S)
        for sock in self._socks:
            sock.close()


def _shut(sock: socket.socket) -> None:
    with contextlib.suppress(OSError):
        sock.shutdown(socket.SHUT_RDWR)


@pytest.fixture
def fake() -> Iterator[Callable[..., Fake]]:
    made: list[Fake] = []

    def build(answer: Callable[[socket.socket, Request], object]) -> Fake:
        made.append(Fake(answer))
        return made[-1]

    yield build
    for each in made:
        each.close()


LIMITS = ConnectionOptions(MessageLimits(), calls_max=2, unsent_bytes_max=1000)


@pytest.fixture
def loop() -> Iterator[EventLoop]:
    started = EventLoop("connection-test")
    started.start()
    yield started
    started.stop(WAIT_S)


def without_hello(endpoint: Endpoint, options: ConnectionOptions) -> PrpcClient:
    """Return an engine that adds nothing to requests, so that any bytes can be one."""
    engine = PrpcClient(options.limits, options.settings.stream_buffer_bytes_max)
    engine._hello_sent = True  # noqa: SLF001
    return engine


class Ends:
    """A connection over a socket pair, whose other end the test holds."""

    def __init__(
        self, loop: EventLoop, options: ConnectionOptions = LIMITS, hello: bool = False
    ) -> None:
        self.downs: list[Connection] = []
        arguments = (Endpoint("peer", 1), loop, options, self.downs.append)
        self.connection = Connection(*arguments) if hello else Connection(*arguments, without_hello)
        self.near, self.far = socket.socketpair()
        self.near.setblocking(False)
        self.far.settimeout(WAIT_S)

    @property
    def in_flight(self) -> int:
        return len(self.connection.pending.calls)

    def connect(self) -> None:
        """Give the connection its socket, and wait until requests leave at once."""
        self.connection.connected(self.near)
        wait_until(lambda: self.connection.open)

    def send(self, frame: bytes) -> CallFailure | None:
        """Send a request, and leave no call in flight; return why it was refused."""
        call, _ = self.future()
        self.connection.start(call, frame)
        if self.connection.pending.take(call):
            self.connection.pending.forget(call)
        return call.failure

    def call(self, timeout_s: float = WAIT_S) -> ClientCall:
        return ClientCall(self.connection.next_id(), time.monotonic() + timeout_s)

    def future(self, timeout_s: float = WAIT_S) -> tuple[ClientCall, threading.Event]:
        done = threading.Event()
        deadline_s = time.monotonic() + timeout_s
        return ClientCall(self.connection.next_id(), deadline_s, lambda call: done.set()), done

    def close(self) -> None:
        self.connection.close("end of test")
        self.far.close()


@pytest.fixture
def ends(loop: EventLoop) -> Iterator[Ends]:
    made = Ends(loop)
    yield made
    made.close()
    made.near.close()
