"""`HealthResolver`: lists only the servers that report SERVING (gRPC's proposal A17)."""

import logging
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from random import Random

from google.protobuf.message import DecodeError

from libevrpc.balancing.backoff import Backoff, BackoffPolicy
from libevrpc.balancing.endpoints import EndpointSet
from libevrpc.call.stream import ClientStream
from libevrpc.channel.channel import Channel
from libevrpc.channel.interface import ClientConnection
from libevrpc.channel.pending import ClientCall
from libevrpc.client.future import Completion
from libevrpc.client.method import MethodSpec
from libevrpc.client.wrapping_resolver import WrappingResolver
from libevrpc.clock import monotonic_s
from libevrpc.errors import RpcError, StatusCode
from libevrpc.gen.health_pb2 import HealthCheckRequest, HealthCheckResponse
from libevrpc.net.addresses import Endpoint
from libevrpc.net.eventloop import EventLoop
from libevrpc.net.timers import Timer
from libevrpc.protocols.engine import NO_DEADLINE_S, RequestExtras
from libevrpc.protocols.events import RESPONSE_STREAM, Message, StreamEvent
from libevrpc.registry.base import Resolver

log = logging.getLogger(__name__)

WATCH = "grpc.health.v1.Health/Watch"
_REQUEST_BYTES_MAX = 64 * 1024
_RENEW_S = 0.05
"""The pause after a watch that had been answered, so that a server cannot cause a busy loop."""


@dataclass(frozen=True, slots=True)
class HealthCheck:
    """Describes how a channel watches the health of its servers.

    Attributes:
        service: the name to ask for; empty for the whole server.
        spec: of the method `WATCH`.
        credentials: returns the future of the metadata that authenticates a watch.
        backoff: the pauses after a watch has failed.
    """

    service: str
    spec: MethodSpec
    credentials: Callable[[], Completion[dict[str, str]]]
    backoff: BackoffPolicy


class HealthResolver(WrappingResolver):
    """Passes on the list of another resolver without its unhealthy servers.

    Each server is watched on a connection of its own, since the router closes those of servers that
    leave the list.
    """

    def __init__(
        self,
        check: HealthCheck,
        inner: Resolver,
        loop: EventLoop,
        open_channel: Callable[[Endpoint], Channel],
    ) -> None:
        super().__init__(inner, loop, open_channel)
        self._check = check
        self._watches: dict[str, _Watch] = {}  # by address

    def error_state(self) -> RpcError | None:
        """See `Resolver`."""
        passed = self.passed
        if passed is not None and passed.unusable:
            return RpcError(StatusCode.UNAVAILABLE, passed.unusable)
        return super().error_state()

    def stop_asking(self) -> None:
        """See `WrappingResolver`."""
        self.take_list(EndpointSet(()))

    def take_list(self, listed: EndpointSet) -> None:
        """See `WrappingResolver`."""
        self.listed = EndpointSet(()) if self.on_update is None else listed
        wanted = {each.address: each for each in self.listed.endpoints}
        for address in self._watches.keys() - wanted.keys():
            self._watches.pop(address).close()
        for address in wanted.keys() - self._watches.keys():
            channel = self.open_channel(wanted[address])
            self._watches[address] = _Watch(self._check, channel, self.loop, self._pass_on)
        self._pass_on()

    def _pass_on(self) -> None:
        listed = self.listed
        watches = self._watches
        healthy = tuple(each for each in listed.endpoints if watches[each.address].is_healthy)
        faults = [f"{address}: {each.fault}" for address, each in watches.items() if each.fault]
        if len(healthy) < len(listed.endpoints):
            # A table of slots names all servers, so the keys use the client's own hashing instead.
            listed = replace(listed, endpoints=healthy, slots=None, vnodes=())
        if faults and len(faults) == len(watches):
            listed = replace(listed, unusable=f"no server is healthy; {faults[0]}")
            self.inner.refresh()
        self.publish(listed)


class _Watch:
    """Keeps one call of `Watch` open at one server. Loop thread only.

    Attributes:
        is_healthy: the server may get calls.
        fault: why it may not; empty also while its first answer is awaited.
    """

    def __init__(
        self, check: HealthCheck, channel: Channel, loop: EventLoop, on_change: Callable[[], object]
    ) -> None:
        self.is_healthy = False
        self.fault = ""
        self._check = check
        self._channel = channel
        self._loop = loop
        self._on_change = on_change
        self._backoff = Backoff(check.backoff, Random())
        self._pause: Timer | None = None
        self._closed = False
        self._has_answered = False
        self._has_warned = False
        self._connection: ClientConnection | None = None  # whose end `_check_connection` awaits
        self._running: ClientCall | None = None
        channel.on_change = lambda: loop.post(self._check_connection)
        self._begin()

    def close(self) -> None:
        """End the watch and its connection."""
        self._closed = True
        if self._pause is not None:
            self._loop.cancel(self._pause)
        self._channel.on_change = None
        self._channel.close("the server is no longer listed")

    def _check_connection(self) -> None:
        """Leave a connection that takes no more calls: the watch would delay its server's stop."""
        connection = self._connection
        if connection is None or (connection.down is None and not connection.going_away):
            return
        if self._running is None:  # the next server at this address may have a health service
            self._connection = None
            self._try_again("its connection has ended")
        else:
            connection.cancel(self._running)

    def _begin(self) -> None:
        self._pause = None
        self._has_answered = False
        metadata = self._check.credentials()
        metadata.add_done_callback(lambda done: self._loop.post(partial(self._call, done)))

    def _call(self, metadata: Completion[dict[str, str]]) -> None:
        if self._closed:
            return
        connection = self._channel.connection()
        stream = _Reports(lambda data: self._loop.post(partial(self._take_report, data)))
        # The end is posted too, so that it follows the reports that came before it.
        call = ClientCall(
            connection.next_id(),
            monotonic_s() + NO_DEADLINE_S,
            lambda done: self._loop.post(partial(self._take_end, done)),
            stream=stream,
        )
        request = HealthCheckRequest(service=self._check.service).SerializeToString()
        extras = RequestExtras(streams=RESPONSE_STREAM)
        try:
            frame = self._check.spec.encoder.encode(
                call.correlation_id, request, 0, metadata.result(), extras
            )
        except RpcError as error:
            self._try_again(error.text)
        else:
            self._connection = connection
            self._running = call
            connection.start(call, frame)

    def _take_report(self, data: bytes) -> None:
        self._has_answered = True
        try:
            status = HealthCheckResponse.FromString(data).status
        except DecodeError:
            self._report("its health report is invalid")
        else:
            self._report("" if status == HealthCheckResponse.SERVING else "it is not serving")

    def _take_end(self, call: ClientCall) -> None:
        assert call.stream is not None
        call.stream._end_(None, drop=True)
        connection = self._connection
        self._connection = None
        self._running = None
        if call.failure is not None:
            self._try_again(call.failure.text.removeprefix(f"{self._channel.endpoint.address}: "))
            return
        assert call.reply is not None
        reply = call.reply
        error = RpcError.from_errno(reply.error_code, reply.error_text, reply.user_fields)
        if reply.error_code and error.code is StatusCode.UNIMPLEMENTED:
            if not self._has_warned:
                self._has_warned = True
                text = "server has no health service, and counts as healthy peer=%s"
                log.warning(text, self._channel.endpoint.address)
            self._report("")
            self._has_answered = True
            self._connection = connection
            self._check_connection()
        else:
            self._try_again(f"its health watch has ended: {reply.error_text or 'no error'}")

    def _try_again(self, fault: str) -> None:
        if self._closed:
            return
        if self._has_answered:  # A server that only replaces its connections loses no calls.
            self._backoff.succeeded()
            self._pause = self._loop.call_at(self._loop.now_s + _RENEW_S, self._begin)
            return
        self._report(fault)
        self._pause = self._loop.call_at(self._loop.now_s + self._backoff.failed(), self._begin)

    def _report(self, fault: str) -> None:
        if not self._closed and (self.is_healthy, self.fault) != (not fault, fault):
            self.is_healthy = not fault
            self.fault = fault
            self._on_change()


class _Reports(ClientStream):
    """A stream of responses that passes each one on as it arrives, so that no thread waits."""

    def __init__(self, on_report: Callable[[bytes], object]) -> None:
        super().__init__(RESPONSE_STREAM, _REQUEST_BYTES_MAX)
        self._on_report = on_report

    def _on_event_(self, event: StreamEvent) -> None:
        """See `Stream._on_event_`."""
        super()._on_event_(event)
        if type(event) is Message and not self.closed:
            try:
                self._on_report(self.receive(0.0) or b"")
            except RpcError as error:  # The report cannot be decompressed.
                self._end_(error)
