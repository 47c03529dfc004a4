"""Calls to centers and test connections to servers, for the threads of `center.py`.

The results arrive on the background loop and are put into a queue, which those threads read.
"""

import queue
import socket
from collections.abc import Callable, Sequence
from dataclasses import dataclass, fields, replace
from typing import TYPE_CHECKING, Any

from libevrpc.channel.channel import Channel
from libevrpc.channel.interface import ConnectionOptions
from libevrpc.channel.pending import ClientCall
from libevrpc.clock import monotonic_s
from libevrpc.config.client_settings import ClientSettings
from libevrpc.encoding.protobufs import DECODE_ERRORS
from libevrpc.errors import ConfigError, Errno, StatusCode, status_of
from libevrpc.gen import center_pb2
from libevrpc.net.addresses import parse_endpoint
from libevrpc.net.background_loop import acquire_loop, release_loop
from libevrpc.net.dialer import DialOptions, Outcome, Secure, dial_in_background
from libevrpc.protocols.events import MessageLimits
from libevrpc.protocols.prpc.codec import encode_request

if TYPE_CHECKING:
    from libevrpc.config.server_settings import ServerSettings

SERVICE = center_pb2.DESCRIPTOR.services_by_name["Center"].full_name
CALLS_MAX = 256
UNSENT_BYTES_MAX = 1 << 20
CHANNELS_MAX = 64
"""Centers with an open connection; beyond that the least recently used one is closed."""
USUAL_CONNECT_S = 1.0
"""The default of a client's `connect_timeout_s`."""
_ZMTP_REPLY = f"message begins with {bytes((255, 0, 0, 0))!r}"
"""Part of the error that a ZeroMQ greeting causes, the protocol between centers."""


@dataclass(frozen=True, slots=True)
class LinkTimeouts:
    """How long a center's name may take to resolve, its port to accept, and its answer."""

    resolve_s: float = 1.0
    connect_s: float = 0.5
    answer_s: float = 2.0


def timeouts_of(settings: ServerSettings | ClientSettings) -> LinkTimeouts:
    """Return the time-outs that the settings ask for.

    A client's can only lengthen them, since its centers may be further away than its servers.
    """
    if not isinstance(settings, ClientSettings):
        timeout_s = settings.report_timeout_s
        return LinkTimeouts(timeout_s, timeout_s / 2, timeout_s)
    least = LinkTimeouts()
    # Relative to the default, because the 20 s of every gRPC channel are no sign of a slow network.
    defaults: dict[str, Any] = {each.name: each.default for each in fields(settings)}
    slowness = settings.connect_timeout_s / defaults["connect_timeout_s"]
    resolve_s, connect_s = settings.resolve_timeout_s, USUAL_CONNECT_S * slowness
    # If a center is frozen or its host is down, the first call needs time left for the next one.
    half_s = settings.timeout_s / 2
    answer_s = min(least.answer_s * slowness, half_s)
    if slowness <= 1 and resolve_s <= defaults["resolve_timeout_s"]:  # neither was raised
        resolve_s, connect_s = min(resolve_s, half_s), min(connect_s, half_s)
    return LinkTimeouts(
        max(least.resolve_s, resolve_s),
        max(least.connect_s, connect_s),
        max(least.answer_s, answer_s),
    )


class AuthErrorText(str):
    """An error text of a call that failed because the center refused our token or identity."""

    __slots__ = ()


def hint_of(errno: int, text: str) -> str:
    """Return what seems to answer at an address instead of a center; empty: unknown."""
    if status_of(errno) is StatusCode.UNIMPLEMENTED:
        return "not a center"
    if _ZMTP_REPLY in text:
        return "this looks like the peer port: centers are asked at their client port"
    return ""


def _explained(errno: int, text: str) -> str:
    if errno == Errno.UNAUTHENTICATED or status_of(errno) is StatusCode.PERMISSION_DENIED:
        return AuthErrorText(text)
    hint = hint_of(errno, text)
    return f"{text}; {hint}" if hint else text


class CenterLink:
    """Connections to centers. Methods: one thread.

    Attributes:
        events: callbacks with results, in the order of their arrival, for the owner to call.
    """

    def __init__(
        self,
        on_lost: Callable[[str], object],
        token: Callable[[], bytes] | None = None,
        secure: Secure | None = None,
        timeouts: LinkTimeouts | None = None,
    ) -> None:
        """Begin without a connection.

        Args:
            on_lost: put into `events`, with the center's address, when a connection ends.
            token: returns the token to send to centers; None: none.
            secure: see `DialOptions`.
            timeouts: for new connections.
        """
        self._on_lost = on_lost
        self.events: queue.SimpleQueue[Callable[[], object]] = queue.SimpleQueue()
        self._loop = acquire_loop()
        self._channels: dict[str, Channel] = {}
        self._options = ConnectionOptions(
            MessageLimits(), CALLS_MAX, UNSENT_BYTES_MAX, read_token=token
        )
        timeouts = timeouts or LinkTimeouts()
        self._times = DialOptions(timeouts.resolve_s, timeouts.connect_s, secure=secure)

    def ask(
        self,
        center: str,
        method: str,
        request: Any,
        response_class: Any,
        timeout_s: float,
        on_answer: Callable[[Any, str], object],
    ) -> None:
        """Call a center; `events` gets `on_answer(response, "")` or `on_answer(None, error)`."""

        def done(call: ClientCall) -> None:
            response, error = None, ""
            if call.failure is not None:
                error = _explained(call.failure.errno, call.failure.text)
            elif call.reply is not None and call.reply.error_code:
                error = _explained(call.reply.error_code, call.reply.error_text)
            elif call.reply is not None:
                try:
                    response = response_class.FromString(call.reply.payload)
                except DECODE_ERRORS as exc:
                    error = f"{center}: unreadable answer: {exc}"
            self.events.put(lambda: on_answer(response, error))

        try:
            connection = self._channel(center).connection()
        except ConfigError as exc:
            text = str(exc)
            self.events.put(lambda: on_answer(None, text))
            return
        call = ClientCall(connection.next_id(), monotonic_s() + timeout_s, done)
        frame = encode_request(
            SERVICE,
            method,
            call.correlation_id,
            request.SerializeToString(),
            timeout_ms=max(1, int(timeout_s * 1000.0)),
        )
        connection.start(call, frame)

    def dial_servers(self, servers: Sequence[str], on_answer: Callable[[bool], object]) -> None:
        """Dial servers; `events` gets `on_answer(accepted)`, True if any of them accepted.

        The others are dialled only if the first one fails: in a healthy cluster it accepts.
        """
        rest = servers[1:]
        self._dial_together(
            servers[:1],
            lambda accepted: (
                self._dial_together(rest, on_answer)
                if rest and not accepted
                else on_answer(accepted)
            ),
        )

    def _dial_together(self, servers: Sequence[str], on_answer: Callable[[bool], object]) -> None:
        answers: list[bool] = []

        def take(accepted: bool) -> None:
            answers.append(accepted)
            if len(answers) >= len(servers):
                on_answer(any(answers))

        def done(outcome: Outcome) -> None:
            if isinstance(outcome, socket.socket):
                outcome.close()
            self.events.put(lambda: take(isinstance(outcome, socket.socket)))

        if not servers:
            self.events.put(lambda: take(False))
        for server in servers:
            dial_in_background(parse_endpoint(server), replace(self._times, secure=None), done)

    def _channel(self, center: str) -> Channel:
        channel = self._channels.pop(center, None)
        if channel is None:
            channel = Channel(
                parse_endpoint(center),
                self._loop,
                self._options,
                self._times,
                lambda: self.events.put(lambda: self._on_lost(center)),
            )
            if len(self._channels) >= CHANNELS_MAX:
                oldest = next(iter(self._channels))
                self._channels.pop(oldest).close("not used any more")
        self._channels[center] = channel  # at the end: the most recently used one
        return channel

    def close(self) -> None:
        """Close every connection. Once."""
        for channel in self._channels.values():
            channel.close("not used any more")
        release_loop()
