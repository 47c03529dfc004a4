"""`ProcessResolver`: lists the processes of each server in place of its shared port."""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from google.protobuf.message import DecodeError

from libevrpc.balancing.endpoints import EndpointSet
from libevrpc.channel.channel import Channel
from libevrpc.channel.pending import ClientCall
from libevrpc.clock import monotonic_s
from libevrpc.errors import RpcError
from libevrpc.gen.internal_pb2 import ProcessesResponse
from libevrpc.net.addresses import Endpoint, sibling_of
from libevrpc.net.eventloop import EventLoop
from libevrpc.net.timers import Timer
from libevrpc.protocols.prpc.client import internal_request
from libevrpc.registry.base import Resolver

log = logging.getLogger(__name__)

_ANSWER_S = 1.0
"""How long a question may take, beside the time for its connection."""
_AGAIN_MIN_S = 1.0
_AGAIN_MAX_S = 30.0
"""The pause between two surveys doubles up to this, while they find nothing new."""
_PROCESSES_MAX = 256
_UNREACHABLE = (
    "spread_processes: no process of %s answers at its own address, such as %s; all calls go to the"
    " shared port"
)

_Answer = ProcessesResponse | None


class _Found(NamedTuple):
    """The id of a server, the processes to call, and those of them that have confirmed the id."""

    server_id: int = 0
    processes: tuple[Endpoint, ...] = ()
    confirmed: frozenset[Endpoint] = frozenset()


class ProcessResolver:
    """Passes on the list of another resolver, with processes in place of servers; see `Resolver`.

    Behind a port mapping, the port of a process may be closed, or belong to another program. So the
    processes are listed only once one of them has confirmed the id of its server, and never one
    that names another id. One that does not answer is listed too: it may be restarting, and will be
    needed when the next one restarts. All state belongs to the background loop.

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
        self._inner = inner
        self._loop = loop
        self._open_channel = open_channel
        self._timeout_s = dial_s + _ANSWER_S
        self._on_update: Callable[[EndpointSet], object] | None = None
        self._listed = EndpointSet(())
        self._passed: EndpointSet | None = None
        self._found: dict[Endpoint, _Found] = {}  # the servers that have answered or failed
        self._asking: set[Endpoint] = set()
        self._channels: set[Channel] = set()
        self._timer: Timer | None = None
        self._again_s = _AGAIN_MIN_S

    def start(self, on_update: Callable[[EndpointSet], object]) -> None:
        """See `Resolver`. The first list waits for the first answer, so that no key moves later."""
        self._on_update = on_update
        self._inner.start(lambda listed: self._loop.post(partial(self._take_list, listed)))

    def error_state(self) -> RpcError | None:
        """See `Resolver`."""
        return self._inner.error_state()

    def refresh(self) -> None:
        """See `Resolver`."""
        self._inner.refresh()
        self._loop.post(self._survey)

    def close(self) -> None:
        """See `Resolver`."""
        self._inner.close()
        self._on_update = None
        self._loop.post(self._close)

    def _close(self) -> None:
        if self._timer is not None:
            self._loop.cancel(self._timer)
        for channel in list(self._channels):
            channel.close("client is closed")

    def _take_list(self, listed: EndpointSet) -> None:
        self._listed = listed
        self._found = {each: self._found[each] for each in listed.endpoints if each in self._found}
        self._survey()
        self._pass_on()

    def _survey(self) -> None:
        if self._on_update is None:
            return
        for server in set(self._listed.endpoints) - self._asking:
            self._asking.add(server)
            self._ask(server, partial(self._ask_processes, server))
        if self._timer is not None:
            self._loop.cancel(self._timer)
        self._timer = self._loop.call_at(monotonic_s() + self._again_s, self._survey)
        self._again_s = min(2.0 * self._again_s, _AGAIN_MAX_S)

    def _ask_processes(self, server: Endpoint, answer: _Answer) -> None:
        """Ask the processes of a server that are not confirmed yet."""
        known = self._found.get(server, _Found())
        if answer is None:  # A server that restarts may come back with the same ports.
            self._settle(server, known)
            return
        server_id = answer.server_id
        numbers = {
            endpoint: each.number
            for each in answer.processes[:_PROCESSES_MAX]
            if (endpoint := sibling_of(server, each.number, each.port_offset, is_shared=True))
        }
        confirmed = numbers.keys() & (known.confirmed if server_id == known.server_id else ())
        asked = numbers.keys() - confirmed

        def take(process: Endpoint, own: _Answer) -> None:
            asked.remove(process)
            if own is not None and (own.server_id, own.number) == (server_id, numbers[process]):
                confirmed.add(process)
            elif own is not None:
                del numbers[process]
            if not (asked or confirmed) and server_id != known.server_id:
                log.warning(_UNREACHABLE, server, process)
            settle_if_done()

        def settle_if_done() -> None:
            if not asked:
                processes = tuple(numbers) if confirmed else ()
                self._settle(server, _Found(server_id, processes, frozenset(confirmed)))

        settle_if_done()
        for process in list(asked):
            self._ask(process, partial(take, process))

    def _settle(self, server: Endpoint, found: _Found) -> None:
        self._asking.discard(server)
        if server in self._listed.endpoints:
            self._found[server] = found
            self._pass_on()

    def _pass_on(self) -> None:
        endpoints: list[Endpoint] = []
        for server in self._listed.endpoints:
            if server not in self._found and self._passed is None:
                return
            if server in self._found:
                endpoints += self._found[server].processes or [server]
        if self._listed.endpoints and not endpoints:  # All servers are new, and are being asked.
            return
        made = replace(self._listed, endpoints=tuple({e.address: e for e in endpoints}.values()))
        if made != self._passed and (on_update := self._on_update) is not None:
            self._passed = made
            self._again_s = _AGAIN_MIN_S
            on_update(made)

    def _ask(self, endpoint: Endpoint, on_answer: Callable[[_Answer], object]) -> None:
        """Ask for the processes on a connection of its own; `on_answer` gets None without one."""

        def on_done(call: ClientCall) -> None:
            self._channels.discard(channel)
            channel.close("the processes are known")
            on_answer(_answer_of(call))

        if self._on_update is None:
            return
        channel = self._open_channel(endpoint)
        self._channels.add(channel)
        connection = channel.connection()
        call = ClientCall(connection.next_id(), monotonic_s() + self._timeout_s, on_done)
        connection.start(call, internal_request("Processes", call.correlation_id, b""))


def _answer_of(call: ClientCall) -> _Answer:
    if call.reply is None or call.failure is not None:
        return None
    try:  # An earlier server lacks the method, and counts as one process.
        return ProcessesResponse.FromString(b"" if call.reply.error_code else call.reply.payload)
    except DecodeError:
        return ProcessesResponse()
