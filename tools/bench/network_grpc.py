"""Serve and call through grpcio's interface, for `rates`, `beside` and `tls` of network.py.

A peer is "grpcio", or the protocol that `libevrpc.grpc` speaks: "grpc" or "prpc".
"""

import importlib
import os
import statistics
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from functools import cache
from pathlib import Path
from typing import Any

import grpc
from network_child import MIB, TIMEOUT_S, announce, obey, play

ANY_LENGTH = ("grpc.max_receive_message_length", 63 * MIB)
"""grpcio's default is 4 MiB, and libevrpc's limit for a whole frame 64 MiB."""
WORKERS = 8
SHORT_EVERY_S = 0.05


def library_of(peer: str) -> Any:
    return grpc if peer == "grpcio" else importlib.import_module("libevrpc.grpc")


@cache
def block(size: int) -> bytes:
    """Return a message. `bytes(size)` would be one page of zeros, which is too cheap to read."""
    return b"x" * size


def blocks(size: int, seconds: float) -> Iterator[bytes]:
    """Yield messages for so long, at least one."""
    until_s = time.monotonic() + seconds
    yield block(size)
    while time.monotonic() < until_s:
        yield block(size)


def serve(peer: str, host: str, pem_file: str = "") -> None:
    """Serve; with TLS if there is a file with a key and its certificates."""

    def down(request: bytes, _: object) -> Iterator[bytes]:
        size, seconds = request.split()
        yield from blocks(int(size), float(seconds))

    methods: dict[str, Any] = {
        "Get": grpc.unary_unary_rpc_method_handler(lambda size, _: block(int(size))),
        "Put": grpc.unary_unary_rpc_method_handler(lambda data, _: b"%d" % len(data)),
        "Down": grpc.unary_stream_rpc_method_handler(down),
        "Up": grpc.stream_unary_rpc_method_handler(lambda data, _: b"%d" % sum(map(len, data))),
    }
    library = library_of(peer)
    handlers = [grpc.method_handlers_generic_handler("Network", methods)]
    server = library.server(ThreadPoolExecutor(WORKERS), handlers, options=[ANY_LENGTH])
    if pem_file:
        own = library.ssl_server_credentials([(Path(pem_file).read_bytes(),) * 2])
        port = server.add_secure_port(f"{host}:0", own)
    else:
        port = server.add_insecure_port(f"{host}:0")
    server.start()
    announce(f"{host}:{port}")
    server.wait_for_termination()


class Caller:
    """The orders of a client. `down` says that the long messages go from server to client."""

    def __init__(self, peer: str) -> None:
        self._peer, self._cores = peer, sorted(os.sched_getaffinity(0))
        self._channel: Any = None

    def connect(self, address: str, roots: str = "") -> None:
        """Replace the connection, and so forget the windows that earlier loads have earned."""
        if self._channel is not None:
            self._channel.close()
        library, options, settings = library_of(self._peer), [ANY_LENGTH], {}
        if self._peer == "grpcio":
            options += [("grpc.use_local_subchannel_pool", 1), ("grpc.enable_http_proxy", 0)]
        else:
            settings["wire"] = self._peer
        if roots:
            trust = library.ssl_channel_credentials(roots.encode())
            self._channel = library.secure_channel(address, trust, options, **settings)
        else:
            self._channel = library.insecure_channel(address, options, **settings)
        self._get = self._channel.unary_unary("/Network/Get")
        self._put = self._channel.unary_unary("/Network/Put")
        self._put(b"", timeout=TIMEOUT_S, wait_for_ready=True)

    def _move(self, size: int, down: bool) -> None:
        if down:
            assert len(self._get(b"%d" % size, timeout=TIMEOUT_S)) == size
        else:
            assert int(self._put(block(size), timeout=TIMEOUT_S)) == size

    def stream(self, size: int, down: bool, seconds: float) -> float:
        """Stream for so long; return the bytes per second from the call's start to its end."""
        began_s = time.monotonic()
        if down:
            call = self._channel.unary_stream("/Network/Down")
            moved = sum(map(len, call(b"%d %f" % (size, seconds), timeout=TIMEOUT_S)))
        else:
            call = self._channel.stream_unary("/Network/Up")
            moved = int(call(blocks(size, seconds), timeout=TIMEOUT_S))
        return moved / (time.monotonic() - began_s)

    def single(self, size: int, down: bool, seconds: float) -> float:
        """Move one message in each call, for so long; return the bytes per second."""
        took = times_of(lambda: self._move(size, down), seconds)
        return size * len(took) / sum(took)

    def beside(self, size: int, down: bool) -> dict[str, float]:
        """Time short calls while one long message is under way; return seconds.

        They start at fixed intervals. If each waited for the one before, a long stall would count
        only once, and vanish from the median.
        """
        idle_s = min(times_of(lambda: self._move(0, down), 0.1))
        with ThreadPoolExecutor(1) as pool:
            long = pool.submit(times_of, lambda: self._move(size, down), 0)
            shorts: list[Future[float]] = []
            while not (shorts and long.done()):
                time.sleep(SHORT_EVERY_S)
                shorts.append(self._start_short())
        took = [each.result() for each in shorts]
        median_s, (long_s,) = statistics.median(took), long.result()
        return {"idle": idle_s, "median": median_s, "slowest": max(took), "long": long_s}

    def _start_short(self) -> Future[float]:
        began_s, took = time.monotonic(), Future[float]()

        def finish(call: Any) -> None:
            if error := call.exception():
                took.set_exception(error)
            else:
                took.set_result(time.monotonic() - began_s)

        self._put.future(b"", timeout=TIMEOUT_S).add_done_callback(finish)
        return took

    def pin(self) -> None:
        """Keep this thread and later ones off the core on which `fetch` computes.

        On a shared core, the computing thread would seldom run in time to take a released GIL.
        """
        os.sched_setaffinity(0, self._cores[:-1] or self._cores)

    def fetch(self, size: int, computing: bool, seconds: float) -> float:
        """Return the median seconds of a fetch, perhaps while another thread computes."""
        done = threading.Event()

        def compute() -> None:
            os.sched_setaffinity(0, self._cores[-1:])
            while computing and not done.is_set():
                sum(range(300))

        with ThreadPoolExecutor(1) as pool:
            pool.submit(compute)
            try:
                return statistics.median(times_of(lambda: self._move(size, True), seconds))
            finally:
                done.set()


def times_of(action: Callable[[], None], seconds: float) -> list[float]:
    """Repeat an action for so long, at least once; return the seconds of each run."""
    took, until_s = list[float](), time.monotonic() + seconds
    while not took or time.monotonic() < until_s:
        began_s = time.monotonic()
        action()
        took.append(time.monotonic() - began_s)
    return took


def call(peer: str) -> None:
    """Be a client."""
    library_of(peer)  # imports it while the server starts
    obey(Caller(peer))


if __name__ == "__main__":
    play(globals())
