"""A relay to one member of etcd that can break connections and drop the messages of watches."""

import contextlib
import http.client
import select
import socket
from types import TracebackType
from typing import Self

from libevrpc.registry.targets import Target, parse_target
from unit_test.support.peers import Peers

PIECE_BYTES = 65536


def target_for(*addresses: str, expiry: int = 2, **options: object) -> Target:
    """Return the target of these members, with options."""
    spelled = "".join(f"&{key}={value}" for key, value in options.items())
    return parse_target(f"etcd://{','.join(addresses)}?expiry={expiry}{spelled}")


class Relay:
    """Carries connections to one address.

    Attributes:
        address: where it listens.
        watches: how many watches were asked for through it.
        closed: new connections are closed at once.
        holds: transactions are held until `release`, even if their client gives up.
    """

    def __init__(self, target: str) -> None:
        host, _, port = target.rpartition(":")
        self._target = (host, int(port))
        self._peers = Peers(self._carry)
        self._links: dict[socket.socket, None] = {}
        self.address = self._peers.address
        self.watches = 0
        self._silenced = 0
        self.closed = False
        self.holds = False
        self.held: list[bytes] = []

    def release(self) -> list[bytes]:
        """Forward the held transactions, whose clients are gone; return etcd's answers."""
        self.holds = False
        answers = []
        for each in self.held:
            with socket.create_connection(self._target) as far:
                far.sendall(each)
                with http.client.HTTPResponse(far) as response:
                    response.begin()
                    answers.append(response.read())
        self.held.clear()
        return answers

    def cut(self) -> None:
        """Break every connection and refuse new ones."""
        self.closed = True
        for each in list(self._links):
            with contextlib.suppress(OSError):  # it has just ended by itself
                each.shutdown(socket.SHUT_RDWR)

    def silence_watches(self) -> None:
        """Drop all further messages of the present watches."""
        self._silenced = self.watches

    def _carry(self, near: socket.socket) -> None:
        if self.closed:
            return
        with socket.create_connection(self._target) as far:
            self._links[near] = None
            try:
                self._pass(near, far)
            finally:
                del self._links[near]

    def _pass(self, near: socket.socket, far: socket.socket) -> None:
        watch = 0
        while True:
            for sock in select.select([near, far], [], [])[0]:
                data = sock.recv(PIECE_BYTES)
                if not data:
                    return
                if sock is near:
                    if data.startswith(b"POST /v3/watch "):
                        self.watches += 1
                        watch = self.watches
                    if self.holds and data.startswith(b"POST /v3/kv/txn "):
                        self._hold(near, data)
                        return
                    far.sendall(data)
                elif not 0 < watch <= self._silenced:
                    near.sendall(data)

    def _hold(self, near: socket.socket, data: bytes) -> None:
        """Keep a request, and its connection until the client gives it up."""
        while more := near.recv(PIECE_BYTES):
            data += more
        self.held.append(data)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._peers.__exit__(kind, error, trace)
