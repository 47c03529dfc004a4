"""A server of several processes: the parent starts, replaces and stops children that serve.

Parent and child exchange msgpack arrays over a socket pair. The end of that stream is the end of
the other process.

    to the child:   state STATE (first, and at each change) | report NUMBER | stop DRAIN_S | abort
                    | steered NUMBER CODE RESPONSE_OR_TEXT
    to the parent:  ready ADDRESS | error TEXT | statistics NUMBER FIELDS | stopping DRAIN_S
                    | steer NUMBER REQUEST WHO
"""

from __future__ import annotations

import contextlib
import itertools
import logging
import os
import queue
import select
import signal
import socket
import threading
from collections.abc import Callable
from dataclasses import astuple, dataclass
from functools import partial
from typing import Any

import msgpack

from libevrpc.clock import monotonic_s
from libevrpc.errors import ConfigError, RpcError, StatusCode
from libevrpc.gen.internal_pb2 import SteerRequest, SteerResponse
from libevrpc.net.eventloop import EventLoop
from libevrpc.net.serial_thread import SerialThread
from libevrpc.net.transport import Transport
from libevrpc.server.calls.handler_times import MethodStatistics
from libevrpc.server.calls.internal import outcome_of
from libevrpc.server.monitoring.statistics import ServerStatistics, summed, totals_of
from libevrpc.server.processes.fork_server import ForkServer
from libevrpc.server.processes.forks import reset_signals_in_children
from libevrpc.server.steering import Steering

log = logging.getLogger(__name__)

_START_S = 30.0
"""How long children may take until they listen."""
_REPORT_S = 1.0
"""How often a child sends its counters unasked, and how long the parent waits for new ones."""
_CHECK_S = 0.1
"""How often a child checks for SIGTERM and for the end of its server."""
_REPLACE_S_MIN, _REPLACE_S_MAX = 0.05, 10.0
"""Delay before a child is replaced; it doubles while children live shorter than the maximum."""
_EXIT_S = 10.0
"""How long a child may take beyond `drain_s`, for its registry and its threads, until SIGKILL."""
_ABORT_S = 1.0
"""The same after the second signal."""
_STEER_S = 60.0
"""How long a child waits for the parent to carry out a command."""
_UNSENT_BYTES_MAX = 16 * 1024 * 1024
"""A child that leaves this much unread is killed."""


@dataclass(frozen=True, slots=True)
class ChildServer:
    """The server as a child process uses it; `stop` is also what the parent stops itself by.

    Attributes:
        start: begins to serve as the child with this number, from 1; returns its own address.
        apply: takes over what the parent has changed since the fork.
        stop, wait, statistics: as those of `RpcServer`.
        abort: makes a stop end at once.
        stop_drain_s: returns the `drain_s` of the stop; None until `stop` is called.
        ended: called in the parent with the number of a child that has ended.
        release: closes this process's descriptors of the common listening sockets.
        steering: that of a child passes commands on to that of the parent.
    """

    start: Callable[[int], str]
    apply: Callable[[dict[str, Any]], None]
    stop: Callable[[float | None], None]
    wait: Callable[[float], bool]
    statistics: Callable[[], ServerStatistics]
    abort: Callable[[], None]
    stop_drain_s: Callable[[], float | None]
    ended: Callable[[int], None]
    release: Callable[[], None]
    steering: Steering


class _Child:
    """The parent's end of one child process; see `TransportOwner`."""

    def __init__(self, group: ProcessGroup, number: int, pid: int, transport: Transport) -> None:
        self.number = number
        self.pid = pid
        self.transport = transport
        self.started_s = monotonic_s()
        self.address = self.error = ""
        self.statistics = summed([])
        self.reported = 0  # number of the last `report` that it has answered
        self._group = group
        self._unpacker = msgpack.Unpacker(use_list=False)

    def send(self, *message: object) -> None:
        if not self.transport.send(msgpack.packb(message)):
            self.transport.close("it does not read")

    def on_bytes(self, data: bytes) -> None:
        self._unpacker.feed(data)
        for message in self._unpacker:
            self._group.on_message(self, message)

    def on_eof(self) -> None:
        self.transport.close("it has ended")

    def on_shut(self, reason: str) -> None:
        self.transport.release()
        self._group.on_end(self)


class ProcessGroup:
    """The children of a server, as their parent has them. Thread-safe.

    It forks when it is made: no other thread may run then.

    Attributes:
        failure: why the group has stopped the server; empty: it has not.
    """

    def __init__(self, size: int, server: ChildServer, state: dict[str, Any]) -> None:
        self.failure = ""
        self._forks = ForkServer(partial(_run_child, server), server.release)
        server.release()
        self._size = size
        self._server = server
        self._loop = EventLoop("libevrpc-processes")
        self._commands = SerialThread("libevrpc-commands")
        self._changed = threading.Condition()  # of all that follows
        self._state = state
        self._children: dict[int, _Child] = {}
        self._delays_s: dict[int, float] = {}
        self._totals = summed([])  # of children that have ended
        self._reports = 0
        self._started = self._stopping = False

    def start(self) -> None:
        """Start the children; return once all listen.

        Raises:
            ConfigError: one cannot start; the caller stops the others.
        """
        self._loop.start()
        for number in range(1, self._size + 1):
            self._loop.post(partial(self._start_child, number))
        with self._changed:
            in_time = self._changed.wait_for(
                lambda: self.failure or len(self.addresses()) == self._size, _START_S
            )
            if self.failure or not in_time:
                raise ConfigError(self.failure or f"processes did not start in {_START_S:g} s")
            self._started = True

    def addresses(self) -> tuple[str, ...]:
        """Return the own address of each child that listens."""
        with self._changed:
            children = (self._children[number] for number in sorted(self._children))
            return tuple(child.address for child in children if child.address)

    def update(self, state: dict[str, Any]) -> None:
        """Send a change to the present children, and keep it for their replacements."""
        with self._changed:
            self._state = state
            self._send("state", state)

    def statistics(self) -> ServerStatistics:
        """Return the sum over all children; a silent one counts with its last report."""
        with self._changed:
            self._reports = number = self._reports + 1
            self._send("report", number)
            children = self._children.values()
            self._changed.wait_for(
                lambda: all(child.reported >= number for child in children), _REPORT_S
            )
            return summed([self._totals, *(child.statistics for child in children)])

    def stop(self, drain_s: float, abort: threading.Event) -> None:
        """Drain all children together, until `abort` is set; kill those that do not end. Once."""
        with self._changed:
            self._stopping = True
            self._loop.post(self._forks.release)
            self._send("stop", drain_s)
            until_s = monotonic_s() + drain_s + _EXIT_S
            while self._children and not abort.is_set() and monotonic_s() < until_s:
                self._changed.wait(_CHECK_S)
            self._send("abort")
            self._changed.wait_for(lambda: not self._children, _ABORT_S)
            for child in self._children.values():
                log.warning("killing process %d pid=%d: it has not ended", child.number, child.pid)
                child.transport.close("it has not ended")
        self._loop.stop()
        self._forks.close()

    def abandon(self) -> None:
        """Leave the children to the parent. In a process that the program has forked."""
        self._loop.abandon()
        self._forks.abandon()
        for child in self._children.values():
            child.transport.abandon()

    def _send(self, *message: object) -> None:
        for child in self._children.values():
            child.send(*message)

    # -- loop thread --------------------------------------------------------------------

    def _start_child(self, number: int) -> None:
        with self._changed:
            if self._stopping:
                return
            try:
                pid, sock = self._forks.fork(number)
            except ConnectionError as exc:
                self.failure = f"process {number} cannot be started: {exc}"
                log.error("stopping: %s", self.failure)
                self._stop_server(None)
                return
            except OSError as exc:
                self._replace(number, f"process {number} cannot be started: {exc.strerror}")
                return
            sock.setblocking(False)
            transport = Transport(
                sock,
                self._loop,
                peer=f"process {number}",
                unsent_bytes_max=_UNSENT_BYTES_MAX,
                unsent_pause_bytes=_UNSENT_BYTES_MAX,
            )
            child = self._children[number] = _Child(self, number, pid, transport)
            child.reported = self._reports
            transport.start(child)
            child.send("state", self._state)

    def on_message(self, child: _Child, message: tuple[Any, ...]) -> None:
        """Take a message of a child."""
        with self._changed:
            match message:
                case "ready", address:
                    child.address = address
                    log.info("process %d pid=%d listens on %s", child.number, child.pid, address)
                case "error", text:
                    child.error = text
                case "statistics", number, (*counters, methods):
                    child.reported = max(child.reported, number)
                    counters.append(tuple(MethodStatistics(*each) for each in methods))
                    child.statistics = ServerStatistics(*counters)
                case "stopping", drain_s:
                    self._stop_server(drain_s)
                case "steer", number, request, who:
                    self._commands.run(partial(self._steer, child, number, request, who))
            self._changed.notify_all()

    def _steer(self, child: _Child, number: int, request: bytes, who: str) -> None:
        """Carry out a command that a child has received. On a thread that may block."""
        outcome = outcome_of(self._server.steering.steer, SteerRequest.FromString(request), who)
        if isinstance(outcome, RpcError):
            child.send("steered", number, int(outcome.code), outcome.text)
        else:
            child.send("steered", number, 0, outcome.SerializeToString())

    def on_end(self, child: _Child) -> None:
        """Keep the counters of a child that has ended, and replace it."""
        how = self._forks.end(child.pid)
        self._server.ended(child.number)
        with self._changed:
            del self._children[child.number]
            self._totals = summed([self._totals, totals_of(child.statistics)])
            self._changed.notify_all()
            drained = child.address and how == "exit status 0"
            if drained or monotonic_s() - child.started_s >= _REPLACE_S_MAX:
                self._delays_s.pop(child.number, None)
            reason = child.error or f"pid={child.pid} has ended with {how}"
            if not self._stopping:
                self._replace(child.number, f"process {child.number}: {reason}")

    def _replace(self, number: int, reason: str) -> None:
        """Start another child after a delay; during the start, fail instead. Under the lock."""
        if not self._started:
            self.failure = self.failure or reason
            self._changed.notify_all()
            return
        delay_s = self._delays_s.get(number, _REPLACE_S_MIN)
        self._delays_s[number] = min(2.0 * delay_s, _REPLACE_S_MAX)
        log.warning("%s; starting another in %g s", reason, delay_s)
        self._loop.call_at(monotonic_s() + delay_s, partial(self._start_child, number))

    def _stop_server(self, drain_s: float | None) -> None:
        """Stop the whole server, on a thread that may wait for this loop. Under the lock."""
        self._stopping = True
        self._changed.notify_all()
        _stop_aside(self._server, drain_s)


def _stop_aside(server: ChildServer, drain_s: float | None) -> None:
    threading.Thread(target=server.stop, args=(drain_s,), name="libevrpc-stop", daemon=True).start()


class _Parent:
    """A child's end of the socket to its parent. Thread-safe."""

    def __init__(self, sock: socket.socket) -> None:
        self._sock = sock
        self._lock = threading.Lock()
        self._numbers = itertools.count()
        self.answers: dict[int, queue.SimpleQueue[tuple[int, Any]]] = {}

    def send(self, *message: object) -> None:
        with self._lock, contextlib.suppress(OSError):  # the next read finds that it has ended
            self._sock.sendall(msgpack.packb(message, unicode_errors="backslashreplace"))

    def steer(self, request: SteerRequest, who: str) -> SteerResponse:
        """See `Steering.steer`; this process has the new state before the answer."""
        number = next(self._numbers)
        self.answers[number] = queue.SimpleQueue()
        try:
            self.send("steer", number, request.SerializeToString(), who)
            code, answer = self.answers[number].get(timeout=_STEER_S)
        except queue.Empty:
            raise RpcError(StatusCode.UNAVAILABLE, "the parent process does not answer") from None
        finally:
            del self.answers[number]
        if code:
            raise RpcError(StatusCode(code), answer)
        return SteerResponse.FromString(answer)


def _run_child(server: ChildServer, number: int, sock: socket.socket) -> None:
    """Serve and answer the parent until the server has stopped. Main thread of a child."""
    # If a handler's child kept the socket, the parent would not notice the end of this process.
    os.register_at_fork(after_in_child=sock.close)
    reset_signals_in_children(True)
    sock.settimeout(None)
    stops: list[float | None] = []  # requests to stop, each with its `drain_s`
    signal.signal(signal.SIGTERM, lambda *_: stops.append(None))
    poll, unpacker = select.poll(), msgpack.Unpacker()
    poll.register(sock, select.POLLIN)
    parent = _Parent(sock)
    send, server.steering.ask_parent = parent.send, parent.steer
    started = stopping = False
    report_at_s = 0.0
    while not (stopping and server.wait(0.0)):
        if poll.poll(_CHECK_S * 1000.0):
            data = b""
            with contextlib.suppress(ConnectionError):
                data = sock.recv(65536)
            unpacker.feed(data)
            if not data:
                poll.unregister(sock)
                stops.append(None)
        for message in unpacker:
            match message:
                case "state", state:
                    server.apply(state)
                    if not (started or stopping):
                        started = True
                        try:
                            send("ready", server.start(number))
                        except ConfigError as exc:
                            send("error", str(exc))
                            return
                case "report", asked:
                    send("statistics", asked, astuple(server.statistics()))
                case "steered", asked, code, answer if answers := parent.answers.get(asked):
                    answers.put((code, answer))
                case "stop", drain_s:
                    stops.append(drain_s)
                case ["abort"]:
                    server.abort()
        if not stopping and server.stop_drain_s() is not None:  # a handler stops the whole server
            stopping = True
            send("stopping", server.stop_drain_s())
        elif not stopping and stops:
            stopping = True
            _stop_aside(server, stops[0])
        if monotonic_s() >= report_at_s:
            report_at_s = monotonic_s() + _REPORT_S
            send("statistics", 0, astuple(server.statistics()))
    send("statistics", 0, astuple(server.statistics()))
