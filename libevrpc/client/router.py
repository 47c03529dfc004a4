"""Where the calls of one service go: its endpoints, their channels, and the choice among them."""

import threading
from collections.abc import Callable, Collection
from dataclasses import replace
from functools import partial
from random import Random

from libevrpc.balancing.base import Balancer
from libevrpc.balancing.endpoints import EndpointSet, second_transports
from libevrpc.balancing.faults import is_fault, is_mistake
from libevrpc.balancing.hangs import HangDetector
from libevrpc.balancing.outliers import FAILED
from libevrpc.balancing.pool import Exclusions
from libevrpc.balancing.retry import RetryBudget
from libevrpc.call.nested import Dependencies
from libevrpc.channel.channel import Channel
from libevrpc.channel.interface import Recall
from libevrpc.channel.pending import ClientCall
from libevrpc.client.method import MethodSpec
from libevrpc.client.not_served import Refusals
from libevrpc.client.outbox import Outbox
from libevrpc.clock import monotonic_s
from libevrpc.errors import Errno, RpcError, StatusCode
from libevrpc.native import Lock, replaceable
from libevrpc.net.addresses import Endpoint, identity_in, sibling_of
from libevrpc.net.eventloop import EventLoop
from libevrpc.observe.failures import get_logger
from libevrpc.observe.oneline import one_line
from libevrpc.protocols.events import IdleProcess

log = get_logger(__name__)

_REFRESH_EVERY_S = 1.0
"""How often the registry is asked for a new list, at most."""
_PROBE_S = 1.0
"""How long a probe waits for its reply."""
_NEVER_S = float("inf")

Picked = tuple[Endpoint, Channel] | None


def _do_nothing() -> None:
    """Stand in for a function of a registry or a `Connectivity` where there is none."""


def _log_balancer_error(balancer: str, exc: Exception) -> None:
    text = "balancer %s raised in refreshed: the servers are called all the same"
    log.error(text, balancer, exc_info=exc)


def _is_same_server(listed: Endpoint | None, dialled: Endpoint) -> bool:
    """Return whether the channel of `dialled` fits the present entry of its address."""
    if listed is None or listed.transport != dialled.transport:
        return False
    return listed.tags == dialled.tags or identity_in(listed.tags) == identity_in(dialled.tags)


def _is_one_server(endpoints: Collection[Endpoint]) -> bool:
    """Return True for one address, or for one of IPv4 and one of IPv6 with the same port."""
    hosts = {each.host or each.path for each in endpoints}
    families = {":" in each for each in hosts}
    return len({each.port for each in endpoints}) == 1 and len(hosts) == len(families)


def _after_ping(channel: Channel, then: Callable[[], object]) -> None:
    """Call a function if the server of a channel answers a ping, and is not stopping."""
    connection = channel.connection()

    def on_done(ping: ClientCall) -> None:
        if ping.reply is not None and not (ping.reply.error_code or connection.going_away):
            then()

    connection.probe(ClientCall(connection.next_id(), monotonic_s() + _PROBE_S, on_done))


@replaceable
class RouterCore:
    """What a router does for every call. Any thread.

    Attributes:
        only: the one endpoint, while there is nothing to choose or to report. For `Router` alone.
        uncredited: calls since `credited_s`; the retry budget gets them once a second.
    """

    __slots__ = ("credited_s", "only", "uncredited")

    only: tuple[Endpoint, Channel] | None
    uncredited: int
    credited_s: float

    # What the subclass does for the other cases:
    credit_calls: Callable[[float], None]
    choose: Callable[[bytes | None, Collection[Endpoint], float], Picked]
    report: Callable[[Endpoint, float, float, str, float], None]
    count_lock: threading.RLock  # guards `uncredited`; C needs none, since it counts under the GIL

    def pick(self, key: bytes | None, tried: Collection[Endpoint], now_s: float, /) -> Picked:
        """Choose an endpoint and count a call as started on it; None: there is none.

        Endpoints in `tried` are chosen again only where no other is left.

        Raises:
            RpcError: the client is closed, or every endpoint is at its limit or unhealthy.
        """
        if now_s - self.credited_s >= 1.0:
            self.credit_calls(now_s)
        picked = self.only or self.choose(key, tried, now_s)
        if picked is not None and not tried:
            with self.count_lock:
                self.uncredited += 1
        return picked

    def succeeded(
        self, endpoint: Endpoint, now_s: float, latency_s: float, method: str, waited_s: float, /
    ) -> None:
        """Count a started call as answered; a latency of 0 is not measured."""
        if self.only is None:
            self.report(endpoint, now_s, latency_s, method, waited_s)


class Router(RouterCore):
    """Chooses the server of each call of one service. All methods: any thread.

    Balancer and retry budget are used under this object's lock.

    Args:
        service: name for log lines.
        balancer: chooses the endpoints; of this router alone.
        budget, hedge_budget: credits for retries, and for second tries beside a slow one.
        rng: for random delays.
        loop: the background loop, for probes.
        open_channel: makes the channel of an endpoint.
        clock: returns the time of probes, as `loop` counts it.

    Attributes:
        has_endpoints: set while there is an endpoint to call, or a reason to fail at once.
        registry_answered: set once the registry itself has sent a list, not only the cache.
        ready: a server is connected. Known only if the router has a `Connectivity`.
        connect_ended: set, and replaced by a new event, when a server has become ready or has
            refused the client's token.
        on_change: called on any thread when endpoints or connections have changed.
        client_closed: set when no call is started or retried any more, as `closed` is True then.
        outbox: has the one-way calls that have not ended.
        registry_error: returns why the registry has no endpoint; None: it reports no error.
        refresh: asks the registry for a new list.
        calls: counts the calls outside of handlers, if the registry takes reports of them.
        on_calls: called when calls fail, and at most once a second when they begin.
        retries_max: how often a call may be tried again.
        moves_calls: a call that waits may go to an idle process, whatever the balancer has chosen.
        redirects: a server lacks a service or method, so calls use `pick_for` instead of `pick`.
        has_several: the list may have several servers, and is not from centers.
        on_several: called when that becomes true; None if it never does.
        accepted: the services that have answered a call with `SEVERAL_FIELD`.
    """

    __slots__ = ("__dict__", "__weakref__", "redirects")  # C reads only slots

    def __init__(
        self,
        service: str,
        balancer: Balancer,
        budget: RetryBudget,
        retries_max: int,
        rng: Random,
        loop: EventLoop,
        open_channel: Callable[[Endpoint], Channel],
        hedge_budget: RetryBudget | None = None,
        clock: Callable[[], float] | None = None,
    ) -> None:
        clock = clock or monotonic_s
        # A call would wait for a frozen server until its deadline.
        balancer._probe_by_calls_ = False
        balancer._on_error_ = partial(_log_balancer_error, type(balancer).__name__)
        self.has_endpoints = threading.Event()
        self.registry_answered = threading.Event()
        self.ready = False
        self.connect_ended = threading.Event()
        self.on_change: Callable[[], object] = _do_nothing
        self.client_closed = threading.Event()
        self.closed = False
        self.retries_max = retries_max
        self.registry_error: Callable[[], RpcError | None] = _do_nothing
        self.refresh: Callable[[], object] = _do_nothing
        self.calls: Dependencies | None = None
        self.on_calls: Callable[[], object] = _do_nothing
        self._service = service
        self._balancer = balancer
        self._budget = budget
        self._hedge_budget = hedge_budget or RetryBudget(0.0)
        self._hangs = HangDetector()
        self._rng = rng
        self._loop = loop
        self._clock = clock
        self._open_channel = open_channel
        self._lock = Lock()
        self.count_lock = threading.RLock()  # reentrant for signal handlers that make calls
        self._has_slots = False
        self._endpoints: tuple[Endpoint, ...] = ()
        self._cached = False  # the endpoints are from the cache of an earlier process
        self._unusable = ""  # see `EndpointSet`
        self.only = None
        self.uncredited = 0
        self.credited_s = 0.0
        self._channels: dict[str, Channel] = {}
        self._retired: list[Channel] = []  # of endpoints that have left, with calls in flight
        self._callbacks: dict[tuple[Callable[[], object], threading.Event], None] = {}
        self._probe_at_s = _NEVER_S
        self._refresh_at_s = 0.0
        self.outbox = Outbox()
        self._tags_checked = False
        self._refusals = Refusals()  # All services of a fixed list share one router.
        self.redirects = False
        self.moves_calls = False
        self.has_several = False
        self.on_several: Callable[[], object] | None = None
        self.accepted: set[str] = set()

    # -- endpoints ----------------------------------------------------------------------

    def update(self, endpoints: EndpointSet) -> None:
        """Replace the endpoints; channels of those that left end with their last call.

        Of an address that is listed with two transports only the first entry is used.
        """
        repeated = second_transports(endpoints.endpoints)
        if repeated:
            text = "an address is one server: its second transport (%s) is not used: %s"
            log.warning(text, repeated[0].transport or "none", repeated[0])
            first = {each.address: each for each in reversed(endpoints.endpoints)}
            kept = (each for each in endpoints.endpoints if first[each.address] is each)
            endpoints = replace(endpoints, endpoints=tuple(kept))
        with self._lock:
            if self.closed:
                return
            if self.on_several is not None:  # before any call can choose a further server
                had_several = self.has_several
                self.has_several = not _is_one_server(endpoints.endpoints)
                if self.has_several and not had_several:
                    self.on_several()
            self._balancer._update_(endpoints)
            self._endpoints = endpoints.endpoints
            self._has_slots = endpoints.slots is not None
            self._cached = endpoints.remembered
            self._unusable = endpoints.unusable
            present = {each.address: each for each in endpoints.endpoints}
            retired = [
                self._channels.pop(address)
                for address, channel in list(self._channels.items())
                if not _is_same_server(present.get(address), channel.endpoint)
            ]
            self._retired = [each for each in self._retired if not each.ended] + retired
            self._hangs.keep_only(self._channels)
            self.only = None
            alone = len(endpoints.endpoints) == 1 and not self._balancer._counts_every_call_
            if alone and not endpoints.endpoints[0].limit:
                endpoint = endpoints.endpoints[0]
                self.only = (endpoint, self._channel(endpoint))
            if endpoints.endpoints or endpoints.unusable:
                self.has_endpoints.set()
            else:
                self.has_endpoints.clear()
            if not endpoints.remembered:
                self.registry_answered.set()
            callbacks = self._due_callbacks()
        for channel in retired:
            channel.retire()
        for callback in callbacks:
            callback()
        self.on_change()
        if self._balancer._prefer_tags_:
            self._check_tags(endpoints)

    def _check_tags(self, endpoints: EndpointSet) -> None:
        """Log once if no endpoint has a preferred tag, as where the tag is misspelled."""
        if self._tags_checked or endpoints.remembered or not endpoints.endpoints:
            return  # a cached list may lack tags that are new
        found = {tag for endpoint in endpoints.endpoints for tag in endpoint.tags}
        if found.isdisjoint(self._balancer._prefer_tags_):
            self._tags_checked = True
            text = "prefer_tags = %s: no server of %s has one of these tags; servers have: %s"
            preferred = ", ".join(self._balancer._prefer_tags_)
            present = one_line(", ".join(map(repr, sorted(found)))) or "none"
            log.warning(text, preferred, self._service, present)

    def endpoints(self) -> tuple[Endpoint, ...]:
        """Return the endpoints that the registry listed last; those of centers by address."""
        if self._has_slots:  # a large table lists its servers by seat, which means nothing to users
            return tuple(sorted(self._endpoints, key=lambda each: each.address))
        return self._endpoints

    def channels(self) -> list[Channel]:
        """Return the channels of the listed endpoints that have been called."""
        with self._lock:
            return list(self._channels.values())

    def is_listed(self, endpoint: Endpoint) -> bool:
        """Return whether the registry itself lists `endpoint`; True also after `close`."""
        if self._cached:
            return False
        return self.closed or any(each.address == endpoint.address for each in self._endpoints)

    def must_ask(self, spec: MethodSpec) -> bool:
        """Return whether a call needs `SEVERAL_FIELD`, so that an owner of all keys refuses it.

        A service's calls go without the field once one has succeeded, and then cost nothing more.
        """
        return self.has_several and spec.features.metadata and spec.service not in self.accepted

    def has_untried(self, tried: Collection[Endpoint]) -> bool:
        """Return whether there is an endpoint that is not among `tried`."""
        addresses = {endpoint.address for endpoint in tried}
        return any(endpoint.address not in addresses for endpoint in self._endpoints)

    # -- waiting for endpoints ----------------------------------------------------------

    def call_when(self, event: threading.Event, callback: Callable[[], object]) -> None:
        """Run `callback` once an event of this router is set; at once if it is.

        One that is added for two events runs twice.
        """
        with self._lock:
            if not event.is_set():
                self._callbacks[callback, event] = None
                return
        callback()

    @property
    def waiting(self) -> int:
        """How many callbacks of `call_when` have yet to run."""
        return len(self._callbacks)

    def forget_callback(self, callback: Callable[[], object]) -> None:
        """Remove a callback of `call_when`, if it has not run."""
        with self._lock:
            for event in (
                self.has_endpoints,
                self.registry_answered,
                self.connect_ended,
                self.client_closed,
            ):
                self._callbacks.pop((callback, event), None)

    def end_connect_wait(self) -> None:
        """Wake the calls that wait for `connect_ended`."""
        with self._lock:
            if self.closed:
                return
            ended = self.connect_ended
            self.connect_ended = threading.Event()
            ended.set()
            callbacks = self._due_callbacks()
        for callback in callbacks:
            callback()

    def _due_callbacks(self) -> list[Callable[[], object]]:
        """Remove the callbacks whose event is set, and return them. Under the lock."""
        due = [(callback, event) for callback, event in self._callbacks if event.is_set()]
        for each in due:
            del self._callbacks[each]
        return [callback for callback, _ in due]

    # -- calls --------------------------------------------------------------------------

    def choose(self, key: bytes | None, tried: Collection[Endpoint], now_s: float) -> Picked:
        """Do `pick` by the balancer."""
        with self._lock:
            if self.closed:
                raise RpcError(StatusCode.UNAVAILABLE, "client is closed", errno=Errno.CLOSED)
            if self.only is not None:
                return self.only
            balancer = self._balancer
            endpoint = balancer._pick_(now_s, key, tried)
            if endpoint is None and tried:
                endpoint = balancer._pick_(now_s, key)
            if endpoint is None:
                if text := balancer._limit_reached_():
                    raise RpcError(StatusCode.RESOURCE_EXHAUSTED, text)
                if self._unusable:
                    raise RpcError(StatusCode.UNAVAILABLE, self._unusable)
                return None
            balancer._started_(endpoint, now_s)
            return endpoint, self._channels.get(endpoint.address) or self._channel(endpoint)

    def credit_calls(self, now_s: float) -> None:
        """Pass the calls that were counted to the retry budget."""
        with self.count_lock:
            calls = self.uncredited
            self.uncredited = 0
        with self._lock:
            self._budget.called(self.credited_s, calls)
            self.credited_s = now_s
        self.on_calls()

    def pick_only(self, endpoint: Endpoint, now_s: float) -> tuple[Endpoint, Channel]:
        """Count a call as started on `endpoint` and return its channel.

        Raises:
            RpcError: the client is closed, or the endpoint is not listed any more.
        """
        with self._lock:
            if self.closed:
                raise RpcError(StatusCode.UNAVAILABLE, "client is closed", errno=Errno.CLOSED)
            if all(each.address != endpoint.address for each in self._endpoints):
                text = f"{endpoint.address} is not listed any more"
                raise RpcError(StatusCode.UNAVAILABLE, text, errno=Errno.FAILED_SOCKET)
            self._budget.called(now_s)
            if self.only is None:
                self._balancer._started_(endpoint, now_s)
            return endpoint, self._channel(endpoint)

    def pick_idle(self, process: Endpoint, now_s: float) -> Picked:
        """Count a call as started on an idle process; return None if that is no longer usable."""
        with self._lock:
            endpoint = None if self.closed else self._balancer._usable_(process.address)
            if endpoint is None or self.only is not None:
                return None
            self._balancer._started_(endpoint, now_s)
            return endpoint, self._channel(endpoint)

    def report(
        self, endpoint: Endpoint, now_s: float, latency_s: float, method: str, waited_s: float
    ) -> None:
        """Do `succeeded` by the balancer."""
        with self._lock:
            self._balancer._finished_(endpoint, now_s, latency_s, True)
            self._balancer._compare_(endpoint, now_s, latency_s)
            self._hangs.answered(endpoint.address, now_s, method, waited_s)

    def cut_short(
        self, endpoint: Endpoint, method: str, now_s: float, waited_s: float, own_timeout_s: float
    ) -> None:
        """Count a call that an inherited deadline has ended; as failed only if the server hangs."""
        if self.only is None:
            with self._lock:
                if not self._hangs.timed_out(
                    endpoint.address, method, waited_s, own_timeout_s, now_s
                ):
                    self._balancer._finished_(endpoint, now_s, waited_s, None)
                    return
        self.failed(endpoint, RpcError.from_errno(Errno.TIMED_OUT, ""), now_s, waited_s, False)

    def released(self, endpoint: Endpoint, now_s: float) -> None:
        """Count a started call as ended, neither for the server nor against it."""
        if self.only is None:
            with self._lock:
                self._balancer._finished_(endpoint, now_s, 0.0, None)

    def failed(
        self, endpoint: Endpoint, error: RpcError, now_s: float, latency_s: float, broken: bool
    ) -> None:
        """Count a started call as failed; `broken`: its connection failed, or the server stops."""
        trips = broken or (error.code in self._balancer._faults_ and not is_mistake(error))
        refreshes = trips and now_s >= self._refresh_at_s
        if self.only is None:
            with self._lock:
                balancer = self._balancer
                if broken:  # the time until a connection breaks does not predict a latency
                    balancer._set_aside_(endpoint, now_s)
                    balancer._finished_(endpoint, now_s, 0.0, False)
                elif trips:
                    balancer._compare_(endpoint, now_s, FAILED)
                    balancer._finished_(endpoint, now_s, latency_s, False)
                elif is_fault(error):  # a handler has failed, as it may on every server
                    self._hangs.answered(endpoint.address, now_s)
                    balancer._compare_(endpoint, now_s, FAILED)
                    balancer._finished_(endpoint, now_s, latency_s, None)
                elif error.code is StatusCode.CANCELLED:
                    balancer._finished_(endpoint, now_s, latency_s, None)
                elif is_mistake(error):  # no handler has run, or the time is that of a long message
                    balancer._finished_(endpoint, now_s, 0.0, None)
                else:
                    self._hangs.answered(endpoint.address, now_s)
                    balancer._finished_as_declined_(endpoint, now_s, latency_s)
                due_s = balancer._next_probe_s_
                refreshes = refreshes and balancer._all_fail_()
            if due_s < self._probe_at_s:
                self._loop.post(self._schedule_probe)
        if refreshes:
            self.ask_registry(now_s)

    def ask_registry(self, now_s: float) -> None:
        """Ask for a new list of endpoints, unless that has just been done."""
        if now_s >= self._refresh_at_s:
            self._refresh_at_s = now_s + _REFRESH_EVERY_S
            self.refresh()

    def take_credit(self, now_s: float) -> bool:
        """Take a credit from the retry budget; return False if it has none."""
        self.credit_calls(now_s)
        with self._lock:
            return self._budget.try_draw(now_s)

    def random(self) -> float:
        """Return a number from 0 to 1, for a delay."""
        return self._rng.random()

    def count_hedged(self, now_s: float) -> None:
        """Count a call that may be hedged."""
        with self._lock:
            self._hedge_budget.called(now_s)

    def may_hedge(self, tried: Collection[Endpoint], now_s: float) -> bool:
        """Return True, and take a credit, if a slow call may also go to another server."""
        with self._lock:
            return self.has_untried(tried) and self._hedge_budget.try_draw(now_s)

    # -- servers that lack a service or a method ----------------------------------------

    def note_lacking(
        self, endpoint: Endpoint, service: str, now_s: float, method: str = ""
    ) -> bool:
        """Avoid an endpoint that lacks a service or method; return True if another may have it."""
        with self._lock:
            if len(self._endpoints) > 1:
                self._refusals.add((service, method), endpoint, self._endpoints, now_s)
                self.redirects = True
            lacking = self._listed_at(self._refusals.addresses(now_s, [(service, method)]))
            return self.has_untried([endpoint, *lacking])

    def _listed_at(self, addresses: Collection[str]) -> list[Endpoint]:
        return [each for each in self._endpoints if each.address in addresses] if addresses else []

    def pick_for(
        self,
        service: str,
        method: str,
        key: bytes | None,
        tried: Collection[Endpoint],
        now_s: float,
    ) -> Picked:
        """Do `pick` among the endpoints that are not known to lack a service or its method."""
        with self._lock:
            balancer, name = self._balancer, (service, method)
            self.redirects = self._refusals.avoids_any(now_s)
            addresses = self._refusals.addresses(now_s, [(service, ""), name])
            lacking = self._listed_at(addresses)
            if all(
                each.address in addresses for each in balancer._states_() if each._breaker_.closed
            ):
                # The others are down, and these may have gained the service.
                lacking = [each for each in lacking if each in tried]
            if lacking and self.has_untried(lacking) and not self.closed:
                # A first try finds out whether a server has gained the method. Retries are too few
                # for that where most servers lack it, so they prefer one that has never refused.
                earlier = self._listed_at(self._refusals.ever_refused(name) if tried else ())
                endpoint = balancer._pick_(now_s, key, Exclusions(tried, lacking + earlier))
                endpoint = endpoint or balancer._pick_(now_s, key, Exclusions(tried, lacking))
                endpoint = endpoint or balancer._pick_(now_s, key, Exclusions((), lacking))
                if endpoint is None:
                    text = f"all servers of {service} have as many calls as they allow this client"
                    raise RpcError(StatusCode.RESOURCE_EXHAUSTED, text)
                if not tried:
                    self._budget.called(now_s)
                balancer._started_(endpoint, now_s)
                return endpoint, self._channel(endpoint)
        return self.pick(key, tried, now_s)

    # -- the end ------------------------------------------------------------------------

    def drain_oneway(self, until_s: float) -> None:
        """Wait until the servers have read all one-way requests. Blocks: no loop thread."""
        with self._lock:
            channels = [*self._channels.values(), *self._retired]
        for channel in channels:
            channel.drain_oneway(until_s - monotonic_s())

    def close(self, text: str) -> None:
        """Close every channel; calls in flight fail with `text`."""
        with self._lock:
            self.closed = True
            self.client_closed.set()
            self._cached = False
            self.registry_error = _do_nothing
            self.refresh = _do_nothing
            self.on_calls = _do_nothing
            self.has_endpoints.set()  # ends the wait of calls, which then find `closed`
            self.registry_answered.set()
            self.connect_ended.set()
            on_change = self.on_change
            self.on_change = _do_nothing
            channels = [*self._channels.values(), *self._retired]
            self._channels.clear()
            self._retired = []
            self.only = None
            self._endpoints = ()
            callbacks = self._due_callbacks()
        for channel in channels:
            channel.close(text)
        for callback in (*callbacks, on_change):
            callback()

    def _channel(self, endpoint: Endpoint) -> Channel:
        """Return the channel of an endpoint. Under the lock."""
        channel = self._channels.get(endpoint.address)
        if channel is None:
            channel = self._open_channel(endpoint)
            self._channels[endpoint.address] = channel
            channel.on_change = lambda: self.on_change()
            channel.on_late = partial(self._recall_if_served, endpoint)
            channel.on_idle = partial(self._move_if_served, endpoint)
        return channel

    # -- probes: loop thread ------------------------------------------------------------

    def _recall_if_served(self, stopping: Endpoint, recall: Recall) -> None:
        """Recall the calls that a stopping server offers, if a sound one answers a ping.

        A listed server may be dead, or stopping too. The offer is repeated, so one ping is enough.
        """
        with self._lock:
            lacking = self._refusals.addresses(self._clock())  # an offer names no service
            sound = self._balancer._sound_substitutes_for_(stopping)
            others = [each for each in sound if each.address not in lacking]
            if self.closed or not (others and self.retries_max):
                return
            channel = self._channel(self._rng.choice(others))
        _after_ping(channel, recall)

    def _move_if_served(self, busy: Endpoint, offer: IdleProcess, move: Recall) -> None:
        """Take the offer to move a call, if the idle process is listed and answers a ping."""
        process = sibling_of(busy, offer.number, offer.port_offset)
        if process is None or not (self.moves_calls and self.retries_max):
            return
        with self._lock:
            endpoint = None if self.closed else self._balancer._usable_(process.address)
            lacking = self._refusals.addresses(self._clock())
            if endpoint is None or endpoint.address in lacking:
                return
            channel = self._channel(endpoint)
        _after_ping(channel, move)

    def _schedule_probe(self) -> None:
        with self._lock:
            due_s = _NEVER_S if self.closed else self._balancer._next_probe_s_
        if due_s < self._probe_at_s:
            self._probe_at_s = due_s
            self._loop.call_at(due_s, self._probe)

    def _probe(self) -> None:
        """Ping the endpoints that are due. Any reply, even an error, proves the server alive."""
        self._probe_at_s = _NEVER_S
        now_s = self._clock()
        while True:
            with self._lock:
                endpoint = None if self.closed else self._balancer._claim_probe_(now_s)
                if endpoint is None:
                    break
                channel = self._channel(endpoint)
            self._ping(endpoint, channel, now_s)
        self._schedule_probe()

    def _ping(self, endpoint: Endpoint, channel: Channel, now_s: float) -> None:
        connection = channel.connection()
        call = ClientCall(
            connection.next_id(), now_s + _PROBE_S, lambda done: self._probed(endpoint, done)
        )
        connection.probe(call)

    def _probed(self, endpoint: Endpoint, call: ClientCall) -> None:
        alive = call.failure is None
        if call.reply is not None and call.reply.error_code == Errno.STOPPING:
            alive = False
        log.debug("probe peer=%s alive=%s", endpoint.address, alive)
        with self._lock:
            self._balancer._probed_(endpoint, self._clock(), alive)
        self._schedule_probe()
