"""`Connectivity`: whether a service has a connected server, and connecting without a call."""

import contextlib
from collections.abc import Callable
from enum import IntEnum
from functools import partial
from random import Random

from libevrpc.balancing.backoff import Backoff, BackoffPolicy
from libevrpc.channel.pending import ClientCall
from libevrpc.client.router import Router
from libevrpc.clock import monotonic_s
from libevrpc.errors import Errno, RpcError, StatusCode
from libevrpc.net.addresses import Endpoint
from libevrpc.net.eventloop import EventLoop
from libevrpc.net.timers import Timer

_ANSWER_S = 5.0
"""How long a server may take to connect and answer before the next one is tried. It still counts
as ready if it answers later."""


class State(IntEnum):
    """The states of a channel, as in gRPC's "connectivity-semantics-and-api".

    Of several states the lowest counts, which is the order in its "load-balancing".
    """

    READY = 0
    CONNECTING = 1
    IDLE = 2
    TRANSIENT_FAILURE = 3
    SHUTDOWN = 4


class Connectivity:
    """Watches the connections of a router, and keeps `Router.ready` up to date.

    After `connect` it dials one server after the other, as the balancer chooses them, until one
    answers. It pauses after each round, however many calls wait. Public methods: any thread.

    Args:
        loop: the background loop, which runs all private methods.
        backoff: the pauses between the rounds.
        on_change: called on that loop when the state may have changed.
    """

    def __init__(
        self,
        router: Router,
        loop: EventLoop,
        backoff: BackoffPolicy,
        on_change: Callable[[], object],
    ) -> None:
        self._router = router
        self._loop = loop
        self._on_change = on_change
        self._backoff = Backoff(backoff, Random())
        self._connecting = False
        self._probing = False
        self._pause: Timer | None = None
        self._tried: tuple[Endpoint, ...] = ()  # in this round
        self._listed: tuple[Endpoint, ...] = ()  # at the latest probe
        self._error: RpcError | None = None  # of the latest probe
        router.on_change = partial(loop.post, self._update)
        router.on_change()

    def state(self) -> State:
        """Return the present state."""
        if self._router.closed:
            return State.SHUTDOWN
        channels = self._router.channels()
        if any(each.ready for each in channels):
            return State.READY
        if self._connecting:
            return State.TRANSIENT_FAILURE if self._backoff.failures else State.CONNECTING
        if any(each.current is not None for each in channels):
            return State.CONNECTING
        failed = channels and all(each.failure is not None for each in channels)
        return State.TRANSIENT_FAILURE if failed else State.IDLE

    def connect(self) -> None:
        """Begin to connect, unless a server is ready."""
        if not self._connecting:
            self._loop.post(self._begin)

    def last_error(self) -> RpcError | None:
        """Return why no listed server is ready; None: none is listed."""
        if not self._router.endpoints():
            return None
        return self._error or RpcError.from_errno(Errno.FAILED_SOCKET, "no server has answered yet")

    def auth_error(self) -> RpcError | None:
        """Return `last_error` if it is the refusal of the client's token.

        A server of PRPC refuses a wrong token with the whole connection, which is never ready.
        """
        error = self.last_error()
        if error is not None and error.code is StatusCode.UNAUTHENTICATED:
            return error
        return None

    def _begin(self) -> None:
        self._connecting = True
        self._update()

    def _update(self) -> None:
        state = self.state()
        over = state in (State.READY, State.SHUTDOWN)
        if over:
            self._connecting = False
            self._tried = ()
            self._error = None
            self._backoff.succeeded()
        # This follows the reset of `_connecting`: a woken call may have to `connect` again.
        was_ready = self._router.ready
        self._router.ready = state is State.READY
        if self._router.ready and not was_ready:
            self._router.end_connect_wait()
        if self._pause is not None and (over or self._listed != self._router.endpoints()):
            self._loop.cancel(self._pause)
            self._pause = None
        if self._connecting and not self._probing and self._pause is None:
            self._try_next()
        self._on_change()

    def _try_next(self) -> None:
        router = self._router
        now_s = monotonic_s()
        picked = None
        self._listed = router.endpoints()
        if not (self._listed or router.registry_answered.is_set()):
            return  # the registry's first answer brings the next update
        if router.has_untried(self._tried):
            # It raises once the client is closed, and while all servers are at their limits.
            with contextlib.suppress(RpcError):
                picked = router.pick(None, self._tried, now_s)
        if picked is None:
            self._end_round(now_s)
            return
        endpoint, channel = picked
        if endpoint in self._tried:  # the balancer avoids all others
            router.released(endpoint, now_s)
            self._end_round(now_s)
            return
        connection = channel.connection()
        self._probing = True
        done = partial(self._probed, endpoint)
        connection.probe(ClientCall(connection.next_id(), now_s + _ANSWER_S, done))

    def _end_round(self, now_s: float) -> None:
        self._tried = ()
        self._pause = self._loop.call_at(now_s + self._backoff.failed(), self._resume)
        if self.auth_error() is not None:
            self._router.end_connect_wait()

    def _probed(self, endpoint: Endpoint, call: ClientCall) -> None:
        self._tried += (endpoint,)
        if (failure := call.failure) is None:
            self._router.released(endpoint, monotonic_s())
        else:
            self._error = RpcError.from_errno(failure.errno, failure.text)
            self._router.failed(endpoint, self._error, monotonic_s(), 0.0, True)
        self._loop.post(self._resume)  # the connection counts as answered only after this read

    def _resume(self) -> None:
        self._pause = None
        self._probing = False
        self._update()
