"""`ProcessResolver`: lists the processes of each server in place of its shared port."""

import enum
import errno
import logging
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from google.protobuf.message import DecodeError

from libevrpc.balancing.endpoints import EndpointSet
from libevrpc.channel.channel import Channel
from libevrpc.channel.pending import ClientCall
from libevrpc.client.wrapping_resolver import WrappingResolver
from libevrpc.clock import monotonic_s
from libevrpc.errors import Errno
from libevrpc.gen.internal_pb2 import ProcessesResponse
from libevrpc.net.addresses import Endpoint, sibling_of
from libevrpc.net.eventloop import EventLoop
from libevrpc.net.timers import Timer
from libevrpc.protocols.prpc.extensions import internal_request
from libevrpc.registry.base import Resolver
from libevrpc.system import system

log = logging.getLogger(__name__)

_ANSWER_S = 1.0
"""How long a question may take, beside the time for its connection."""
_PATIENCE_S = 0.5
"""How long calls wait for each of the two rounds of questions. Later answers change the list."""
_AGAIN_MIN_S = 1.0
_AGAIN_MAX_S = 30.0
"""The pause between two surveys doubles up to this, while they find nothing new."""
_PROCESSES_MAX = 256
_UNREACHABLE = (
    "spread_processes: no process of %s answers at its own address, such as %s; all calls go to the"
    " shared port"
)


class _Failure(enum.Enum):
    """Why an address has not answered."""

    CLOSED = enum.auto()
    SILENT = enum.auto()


_Answer = ProcessesResponse | _Failure


class _Found(NamedTuple):
    """The id of a server, the processes to call, and those of them that have confirmed the id."""

    server_id: int = 0
    processes: tuple[Endpoint, ...] = ()
    confirmed: frozenset[Endpoint] = frozenset()


class ProcessResolver(WrappingResolver):
    """Passes on the list of another resolver, with processes in place of servers.

    Behind a port mapping, the port of a process may be closed, or belong to another program. So the
    processes are listed only once one of them has confirmed the id of its server, and never one
    that names another id or is silent. One whose port is closed is listed too: it may be
    restarting, and is needed when the next one restarts. The first list waits briefly for the
    answers, or keys would move.

    Args:
        open_channel: makes a channel of PRPC.
        dial_s: how long a connection may take.
    """

    def __init__(
        self,
        inner: Resolver,
        loop: EventLoop,
        open_channel: Callable[[Endpoint], Channel],
        dial_s: float,
    ) -> None:
        super().__init__(inner, loop, open_channel)
        self._timeout_s = dial_s + _ANSWER_S
        self._found: dict[Endpoint, _Found] = {}  # the servers that have answered or failed
        self._asking: set[Endpoint] = set()
        self._waits: dict[Endpoint, Timer] = {}  # see `_after_patience`
        self._channels: set[Channel] = set()
        self._timer: Timer | None = None
        self._again_s = _AGAIN_MIN_S

    def refresh(self) -> None:
        """See `Resolver`."""
        super().refresh()
        self.loop.post(self._survey)

    def stop_asking(self) -> None:
        """See `WrappingResolver`."""
        for timer in filter(None, [self._timer, *self._waits.values()]):
            self.loop.cancel(timer)
        for channel in list(self._channels):
            channel.close("client is closed")

    def take_list(self, listed: EndpointSet) -> None:
        """See `WrappingResolver`."""
        self.listed = listed
        self._found = {each: self._found[each] for each in listed.endpoints if each in self._found}
        self._survey()
        self._pass_on()

    def _survey(self) -> None:
        if self.on_update is None:
            return
        for server in set(self.listed.endpoints) - self._asking:
            self._asking.add(server)
            self._after_patience(server, _Found)
            self._ask(server, partial(self._ask_processes, server))
        if self._timer is not None:
            self.loop.cancel(self._timer)
        self._timer = self.loop.call_at(monotonic_s() + self._again_s, self._survey)
        self._again_s = min(2.0 * self._again_s, _AGAIN_MAX_S)

    def _after_patience(self, server: Endpoint, so_far: Callable[[], _Found]) -> None:
        """List a new server with what is known of it, unless it is settled in time."""

        def list_it() -> None:
            if self._waits.pop(server, None) is not None and server not in self._found:
                self._take(server, so_far())

        if (earlier := self._waits.pop(server, None)) is not None:
            self.loop.cancel(earlier)
        if server not in self._found:
            self._waits[server] = self.loop.call_at(monotonic_s() + _PATIENCE_S, list_it)

    def _ask_processes(self, server: Endpoint, answer: _Answer) -> None:
        """Ask the processes of a server that are not confirmed yet."""
        known = self._found.get(server, _Found())
        if isinstance(answer, _Failure):  # A server that restarts may come back with these ports.
            self._asking.discard(server)
            self._take(server, known)
            return
        server_id = answer.server_id
        numbers = {
            endpoint: each.number
            for each in answer.processes[:_PROCESSES_MAX]
            if (endpoint := sibling_of(server, each.number, each.port_offset, is_shared=True))
        }
        confirmed = numbers.keys() & (known.confirmed if server_id == known.server_id else ())
        closed: set[Endpoint] = set()
        asked = numbers.keys() - confirmed

        def so_far() -> _Found:
            usable = (each for each in numbers if each in confirmed or each in closed)
            return _Found(server_id, tuple(usable) if confirmed else (), frozenset(confirmed))

        def take(process: Endpoint, own: _Answer) -> None:
            asked.remove(process)
            expected = (server_id, numbers[process])
            if own is _Failure.CLOSED:
                closed.add(process)
            elif own is not _Failure.SILENT and (own.server_id, own.number) == expected:
                confirmed.add(process)
            # Closing the client fails all open questions, which says nothing about the server.
            is_open = self.on_update is not None
            if is_open and not (asked or confirmed) and server_id != known.server_id:
                log.warning(_UNREACHABLE, server, process)
            settle_if_done()

        def settle_if_done() -> None:
            if not asked:
                self._asking.discard(server)
                self._take(server, so_far())

        self._after_patience(server, so_far)
        settle_if_done()
        for process in list(asked):
            self._ask(process, partial(take, process))

    def _take(self, server: Endpoint, found: _Found) -> None:
        if self._found.get(server) != found and server in self.listed.endpoints:
            self._found[server] = found
            self._pass_on()

    def _pass_on(self) -> None:
        endpoints: list[Endpoint] = []
        for server in self.listed.endpoints:
            if server not in self._found and self.passed is None:
                return
            if server in self._found:
                endpoints += self._found[server].processes or [server]
        if self.listed.endpoints and not endpoints:  # All servers are new, and are being asked.
            return
        made = replace(self.listed, endpoints=tuple({e.address: e for e in endpoints}.values()))
        if made != self.passed:
            self._again_s = _AGAIN_MIN_S
        self.publish(made)

    def _ask(self, endpoint: Endpoint, on_answer: Callable[[_Answer], object]) -> None:
        """Ask for the processes on a connection of their own."""

        def on_done(call: ClientCall) -> None:
            self._channels.discard(channel)
            channel.close("the processes are known")
            on_answer(_answer_of(call))

        if self.on_update is None:
            return
        channel = self.open_channel(endpoint)
        self._channels.add(channel)
        connection = channel.connection()
        call = ClientCall(connection.next_id(), monotonic_s() + self._timeout_s, on_done)
        connection.start(call, internal_request("Processes", call.correlation_id, b""))


def _answer_of(call: ClientCall) -> _Answer:
    if call.reply is None or call.failure is not None:
        timeouts = Errno.TIMED_OUT, system.error_number(errno.ETIMEDOUT)
        is_silent = call.failure and call.failure.errno in timeouts
        return _Failure.SILENT if is_silent else _Failure.CLOSED
    try:  # A server of another framework lacks the method, and counts as one process.
        return ProcessesResponse.FromString(b"" if call.reply.error_code else call.reply.payload)
    except DecodeError:
        return ProcessesResponse()
