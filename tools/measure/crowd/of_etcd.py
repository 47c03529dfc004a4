"""Servers and clients of etcd: a key for each server, and a watch of its service for each client.

etcd has less to do than the centers: its servers send no loads and renew no leases, and the watches
share a few connections, since grpcio would need a thread for each stream.
"""

from __future__ import annotations

import itertools
import threading
from collections.abc import Iterator, Sequence
from typing import Any

import grpc

from libevrpc.clock import monotonic_s
from measure.compare.etcd_wire import EtcdApi, message
from measure.crowd.goal import Goal

WATCHES_PER_STREAM = 500
_PUT, _WATCH = message("PutRequest"), message("WatchRequest")
_RUNNING, _STOPPED = b"x" * 100, b""
_TRY_S = 0.25


class Servers:
    """Writes the keys of the servers, each an address and a service."""

    def __init__(self, nodes: Sequence[str], servers: Sequence[tuple[str, str]]) -> None:
        self._apis = itertools.cycle([EtcdApi(each) for each in nodes])
        self._services = dict(servers)
        for address in self._services:
            self.change(address, True)

    def weights_moved(self) -> int:
        """Return 0: etcd has no weights that follow loads."""
        return 0

    def change(self, address: str, running: bool) -> float:
        """Start or stop a server, at one node after the other until it works; return the moment."""
        key, now_s = f"{self._services[address]}/{address}".encode(), monotonic_s()
        while True:
            try:
                request = _PUT(key=key, value=_RUNNING if running else _STOPPED)
                next(self._apis).put(request, timeout=_TRY_S)
            except grpc.RpcError:
                continue
            return now_s


class Clients:
    """Watches these services, once for each client."""

    def __init__(self, nodes: Sequence[str], services: Sequence[str]) -> None:
        self._nodes, self._services, self._events = nodes, services, 0
        self._goal, self._news = Goal(range(len(services))), (b"", b"")
        self._node_of: dict[range, str] = {}
        for turn, first in enumerate(range(0, len(services), WATCHES_PER_STREAM)):
            clients = range(first, min(len(services), first + WATCHES_PER_STREAM))
            threading.Thread(target=self._watch, args=(turn, clients), daemon=True).start()

    def _watch(self, turn: int, clients: range) -> None:
        """Watch at one node after the other, from the last revision on."""
        revision = 0
        for at in itertools.count(turn):
            self._node_of[clients] = node = self._nodes[at % len(self._nodes)]
            start = revision and revision + 1
            try:
                for answer in EtcdApi(node).watch(self._requests(clients, start)):
                    client = clients[answer.watch_id]  # etcd numbers a stream's watches from 0
                    if answer.events or not start:
                        revision = max(revision, answer.header.revision)
                    self._events += len(answer.events)
                    if answer.created or self._news in (
                        (each.kv.key, each.kv.value) for each in answer.events
                    ):
                        self._goal.reach(client)
            except grpc.RpcError:
                continue

    def _requests(self, clients: range, start: int) -> Iterator[Any]:
        for client in clients:
            request, service = _WATCH(), self._services[client].encode()
            create = request.create_request
            create.key, create.range_end = service + b"/", service + b"0"
            create.start_revision = start
            yield request
        threading.Event().wait()

    def maps(self) -> int:
        """Return how many events the clients have received so far."""
        return self._events

    def expect_change(self, service: str, address: str, running: bool) -> None:
        """Let `wait` wait until the clients of a service know that a server runs, or does not."""
        self._news = f"{service}/{address}".encode(), _RUNNING if running else _STOPPED
        self._goal = Goal(at for at, each in enumerate(self._services) if each == service)

    def expect_loss_of(self, node: str) -> None:
        """Let `wait` wait until the clients of a node watch at another one."""
        self._news = b"", b""
        self._goal = Goal(at for each, used in self._node_of.items() if used == node for at in each)

    def wait(self) -> float:
        """Return the moment at which the last client had the news; at first, its watch."""
        return self._goal.wait()
