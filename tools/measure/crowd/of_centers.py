"""Servers and clients of centers. Each has its own connection, and sends what a real one sends.

They are not the library's classes, whose threads and decoded maps would take the centers' cores.
"""

from __future__ import annotations

import gc
import heapq
import itertools
import math
import random
import select
import socket
import struct
import threading
from collections.abc import Callable, Sequence
from functools import lru_cache, partial
from typing import Any

from launch.centers import ask

from libevrpc.balancing.backoff import Backoff
from libevrpc.clock import monotonic_s
from libevrpc.cluster.centers import CENTER_BACKOFF
from libevrpc.cluster.clustermap import ClusterMap
from libevrpc.cluster.mapcache import PullPolicy
from libevrpc.gen import center_pb2
from libevrpc.gen.rpc_meta_pb2 import RpcMeta
from libevrpc.protocols.prpc.codec import encode_request
from measure.crowd.goal import Goal

POLICY = PullPolicy()
DRIFT = 0.3
"""The work that a call causes at a server swings by this share around its mean."""
STARTS_PER_S = 2000
_TICK_S = 0.005
_HEAD = struct.Struct(">4xII")


class _Loop:
    """One thread that serves many `_Peer`s."""

    def __init__(self, centers: Sequence[str]) -> None:
        self.centers = [(host, int(port)) for host, port in (each.split(":") for each in centers)]
        self.peers: dict[int, _Peer] = {}
        self.epoll = select.epoll()
        self.lock = threading.Lock()
        self._timers: list[tuple[float, int, Callable[[], object]]] = []
        self._numbers = itertools.count()
        gc.disable()  # its pauses would count against the centers
        threading.Thread(target=self._run, daemon=True).start()

    def after(self, delay_s: float, job: Callable[[], object]) -> None:
        heapq.heappush(self._timers, (monotonic_s() + delay_s, next(self._numbers), job))

    def _run(self) -> None:
        while True:
            ready = self.epoll.poll(_TICK_S)
            with self.lock:
                for descriptor, _ in ready:
                    if peer := self.peers.get(descriptor):
                        peer.read()
                now_s = monotonic_s()
                while self._timers and self._timers[0][0] <= now_s:
                    heapq.heappop(self._timers)[2]()


class _Peer:
    """A connection to one center after the other. `resume` runs on each new connection."""

    def __init__(self, loop: _Loop, number: int) -> None:
        self.loop, self.number = loop, number
        self.sock: socket.socket | None = None
        self.spread_s = 0.0
        self._center = number
        self.backoff = Backoff(CENTER_BACKOFF, random.Random(number))
        self._unread = b""

    def connect(self) -> None:
        sock = socket.socket()
        if sock.connect_ex(self.loop.centers[self._center % len(self.loop.centers)]):
            sock.close()
            self.move_on()
            return
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.sock, self._unread, self.loop.peers[sock.fileno()] = sock, b"", self
        self.loop.epoll.register(sock, select.EPOLLIN)
        self.resume()

    def move_on(self, delay_s: float = 0.0) -> None:
        """Close the connection, and try another center after a delay or a back-off."""
        if self.sock is not None:
            del self.loop.peers[self.sock.fileno()]
            self.sock.close()
            self.sock = None
        self._center += random.randrange(1, max(2, len(self.loop.centers)))
        delay_s = delay_s or self.backoff.failed() + self.spread_s * random.random()
        self.spread_s = 0.0
        self.loop.after(delay_s, self.connect)

    def send(self, method: str, call_id: int, request: Any, timeout_s: float = 2.0) -> None:
        body, timeout_ms = request.SerializeToString(), int(timeout_s * 1000)
        frame = encode_request("evrpc.Center", method, call_id, body, timeout_ms=timeout_ms)
        try:
            if self.sock is not None:
                self.sock.sendall(bytes(frame))
        except OSError:
            self.move_on()

    def read(self) -> None:
        sock = self.sock
        assert sock is not None
        try:
            data = sock.recv(65536, socket.MSG_DONTWAIT)
        except BlockingIOError:  # the event was of a connection that has had this descriptor
            return
        except OSError:
            data = b""
        if not data:
            self.move_on()
            return
        data = self._unread + data
        while len(data) >= _HEAD.size and self.sock is sock:
            body, meta = (_HEAD.size + each for each in _HEAD.unpack_from(data))
            if len(data) < body:
                break
            parsed = RpcMeta.FromString(data[_HEAD.size : meta])
            if parsed.response.error_code:
                self.move_on()
            else:
                self.answered(parsed.correlation_id, data[meta:body])
            data = data[body:]
        self._unread = data

    def resume(self) -> None:
        """Send the first request of a connection."""

    def answered(self, call_id: int, payload: bytes) -> None:
        """Take a response. A server needs none: without a leader it reports again in a second."""


class _Server(_Peer):
    def __init__(
        self, loop: _Loop, number: int, address: str, service: str, drift_s: float
    ) -> None:
        super().__init__(loop, number)
        self.report = center_pb2.ReportRequest(
            address=address, services=[service], weight=1, session="0", memory_bytes=1 << 25
        )
        self.report.service_rates.extend((100.0, 0.0))
        self.report.recent_calls.extend((6000, 0, 2000, 10_000))
        self.running, self.weight = True, 1.0
        self._drift_s, self._phase = drift_s, random.random()
        loop.after(random.random(), self.connect)
        loop.after(1.0 + random.random(), self._tick)

    def _tick(self) -> None:
        self.loop.after(1.0, self._tick)
        self.resume()

    def resume(self) -> None:
        """Report a load that follows the server's weight, as the load of a real one does."""
        turn = 2.0 * math.pi * (monotonic_s() / self._drift_s + self._phase)
        self.report.load = 0.5 * self.weight * (1 + DRIFT * math.sin(turn)) * random.gauss(1, 0.03)
        self.report.span_s, self.report.successes = 1.0, round(100 * self.weight)
        if self.running:
            self.send("Report", 1, self.report)


class Servers:
    """Reports each second for the servers, each an address and a service."""

    def __init__(
        self, centers: Sequence[str], servers: Sequence[tuple[str, str]], drift_s: float
    ) -> None:
        self._loop, self._centers = _Loop(centers), centers
        with self._loop.lock:
            self._servers = {
                address: _Server(self._loop, number, address, service, drift_s)
                for number, (address, service) in enumerate(servers)
            }
        self._moved = 0
        threading.Thread(target=self._follow_weights, daemon=True).start()

    def _follow_weights(self) -> None:
        request, pause = center_pb2.PullRequest(), threading.Event()
        while not pause.wait(2.0):
            found = ask(random.choice(self._centers), "Pull", request, center_pb2.PullResponse)
            for entry in ClusterMap.decode(found.map).servers if found and found.map else ():
                server = self._servers[entry.address]
                self._moved += entry.weight != server.weight
                server.weight = entry.weight

    def weights_moved(self) -> int:
        """Return how many changes of a weight were seen so far."""
        return self._moved

    def change(self, address: str, running: bool) -> float:
        """Start or stop a server; return the moment."""
        with self._loop.lock:
            server, now_s = self._servers[address], monotonic_s()
            server.running = running
            if running:
                server.report.session = str(now_s)
                server.resume()
            else:
                goodbye = center_pb2.GoodbyeRequest(address=address, session=server.report.session)
                server.send("Goodbye", 2, goodbye)
            return now_s


@lru_cache(maxsize=1024)
def _summary(encoded: bytes) -> tuple[str, int, int, frozenset[str]]:
    found = ClusterMap.decode(encoded)
    return found.cluster_id, *found.stamp, frozenset(each.address for each in found.servers)


class _Client(_Peer):
    _PULL, _POLL = 1, 2

    def __init__(
        self, loop: _Loop, number: int, service: str, on_map: Callable[[Any], object]
    ) -> None:
        super().__init__(loop, number)
        self.request = center_pb2.PullRequest(client_id=f"client {number}", service=service)
        self.servers: frozenset[str] = frozenset()
        self._on_map = on_map
        self._wait_s = random.uniform(1.0, POLICY.long_poll_s)  # as if started at any time
        loop.after(random.uniform(0.0, POLICY.pull_max_s), self._pull)

    def _pull(self) -> None:
        self.loop.after(random.uniform(POLICY.pull_min_s, POLICY.pull_max_s), self._pull)
        self.request.wait_ms = 0
        self.send("Pull", self._PULL, self.request)

    def resume(self) -> None:
        self.request.wait_ms = int(self._wait_s * 1000)
        self.send("Pull", self._POLL, self.request, self._wait_s + POLICY.pull_timeout_s)

    def answered(self, call_id: int, payload: bytes) -> None:
        response, request = center_pb2.PullResponse.FromString(payload), self.request
        self.spread_s = response.spread_ms / 1000 or self.spread_s
        if encoded := response.map:
            cluster_id, epoch, version, servers = _summary(encoded)
            if (epoch, version) > (request.epoch, request.version):
                request.cluster_id, request.epoch, request.version = cluster_id, epoch, version
                self.servers = servers
                self._on_map(self)
        elif call_id == self._POLL:
            self._wait_s = POLICY.long_poll_s
        if response.not_ready or response.retry_after_ms:
            self.move_on(response.retry_after_ms / 1000)
        elif call_id == self._POLL:
            self.backoff.succeeded()
            self.resume()


class Clients:
    """Long-polls and pulls for clients of these services."""

    def __init__(self, centers: Sequence[str], services: Sequence[str]) -> None:
        self._loop, self._maps = _Loop(centers), 0
        self._by_service: dict[str, list[_Client]] = {}
        self._has_news: Callable[[_Client], object] = lambda client: client.servers
        with self._loop.lock:
            self._all = [_Client(self._loop, *each, self._on_map) for each in enumerate(services)]
            self._goal = Goal(self._all)
            for client in self._all:
                self._by_service.setdefault(client.request.service, []).append(client)
                self._loop.after(client.number / STARTS_PER_S, client.connect)

    def _on_map(self, client: _Client) -> None:
        self._maps += 1
        if client in self._goal.lacking and self._has_news(client):
            self._goal.reach(client)

    def maps(self) -> int:
        """Return how many newer maps the clients have received so far."""
        return self._maps

    def expect_change(self, service: str, address: str, running: bool) -> None:
        """Let `wait` wait until the clients of a service know that a server runs, or does not."""
        self._expect(self._by_service[service], lambda each: (address in each.servers) == running)

    def expect_new_leader(self, epoch: int) -> None:
        """Let `wait` wait until all clients have a map of a larger epoch."""
        self._expect(self._all, partial(_is_after, epoch))

    def _expect(self, clients: list[_Client], has_news: Callable[[_Client], object]) -> None:
        with self._loop.lock:
            self._goal, self._has_news = Goal(clients), has_news

    def wait(self) -> float:
        """Return the moment at which the last client had the news; at first, any map."""
        return self._goal.wait()


def _is_after(epoch: int, client: _Client) -> bool:
    return client.request.epoch > epoch
