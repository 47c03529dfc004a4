"""Echo NumPy arrays, for `arrays` of network.py. A peer is "pyzmq", "grpc" or "prpc"."""

import time
from collections.abc import Callable
from typing import Any, cast

import numpy as np
import zmq
from network_child import TIMEOUT_S, announce, obey, play
from numpy.typing import NDArray

import libevrpc

Floats = NDArray[np.float32]
CHECK_EVERY = 4099
"""One element in so many is compared; comparing all would add to the time and the memory."""


@libevrpc.service
class Arrays:
    def echo(self, array: Floats) -> Floats:
        return array


def send_array(sock: zmq.Socket[bytes], array: Floats) -> None:
    sock.send_json({"dtype": str(array.dtype), "shape": array.shape}, zmq.SNDMORE)
    sock.send(array.data, copy=False)


def receive_array(sock: zmq.Socket[bytes]) -> Floats:
    header: Any = sock.recv_json()
    dtype: np.dtype[np.float32] = np.dtype(header["dtype"])
    array = np.frombuffer(sock.recv(copy=False).buffer, dtype=dtype)
    return array.reshape(header["shape"])


def serve(peer: str) -> None:
    """Serve on loopback."""
    if peer != "pyzmq":
        server = libevrpc.RpcServer("127.0.0.1:0")
        server.add_object(Arrays())
        server.run(started=lambda: announce(server.address))
        return
    sock: zmq.Socket[bytes] = zmq.Context.instance().socket(zmq.REP)
    announce(f"127.0.0.1:{sock.bind_to_random_port('tcp://127.0.0.1')}")
    while True:
        send_array(sock, receive_array(sock))


class Caller:
    """The orders of a client."""

    _echo: Callable[[Floats], Floats]

    def __init__(self, peer: str, size: int, borrows: bool) -> None:
        self._peer, self._borrows = peer, borrows
        self._array = np.arange(size // 4, dtype=np.float32)

    def connect(self, address: str) -> None:
        """Connect, and echo a tiny array so that both sides have loaded all their code."""
        if self._peer == "pyzmq":
            sock: zmq.Socket[bytes] = zmq.Context.instance().socket(zmq.REQ)
            sock.connect(f"tcp://{address}")

            def echo(array: Floats) -> Floats:
                send_array(sock, array)
                return receive_array(sock)

            self._echo = echo
        else:
            self._client = libevrpc.RpcClient(address, wire=cast(Any, self._peer))
            proxy = self._client.proxy(Arrays, timeout_s=TIMEOUT_S, borrow_arrays=self._borrows)
            self._echo = proxy.echo
        self._echo(self._array[:1])

    def echo(self, seconds: float) -> int:
        """Echo the array for so long, and keep no reply; return the number of calls."""
        calls, until_s = 0, time.monotonic() + seconds
        while not calls or time.monotonic() < until_s:
            assert np.array_equal(
                self._echo(self._array)[::CHECK_EVERY], self._array[::CHECK_EVERY]
            )
            calls += 1
        return calls


def call(peer: str, size: int, borrows: bool) -> None:
    """Be a client with an array of so many bytes, which it copies unless it `borrows` it."""
    obey(Caller(peer, size, borrows))


if __name__ == "__main__":
    play(globals())
