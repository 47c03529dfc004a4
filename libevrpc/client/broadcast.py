"""One call to all servers of a service at once."""

import threading
from collections import deque
from collections.abc import Callable, Collection, Sized
from copy import copy
from typing import Any, Literal, cast

from libevrpc.balancing.tags import GRANT
from libevrpc.call.nested import Hop
from libevrpc.call.service import declarations_of, mark_of
from libevrpc.channel.channel import Channel
from libevrpc.client.attempts import no_server_error, reporting_time_s
from libevrpc.client.controller import ClientController
from libevrpc.client.drivers import start_future
from libevrpc.client.future import Completion
from libevrpc.client.method import with_field
from libevrpc.client.options import CallOptions
from libevrpc.client.router import Router
from libevrpc.clock import monotonic_s
from libevrpc.errors import RpcError, StatusCode, UsageError
from libevrpc.net.addresses import Endpoint
from libevrpc.protocols.engine import BROADCAST_FIELD, PROCESS_FIELD

AT_ONCE_MAX = 256
"""Most servers that are called at the same time; the next is called when one of them is done."""
_REGISTRY_WAIT_S = 1.0
"""How long the registry may take before stored servers are called: their list may lack some."""

Mode = Literal["first_error", "all"]
_MODES = ("first_error", "all")


class _OneServerRouter:
    """Stands in for a `Router` in a call that may go to one server only."""

    retries_max = 0
    redirects = False

    def __init__(self, router: Router, endpoint: Endpoint) -> None:
        self._router = router
        self._endpoint = endpoint

    def __getattr__(self, name: str) -> Any:
        return getattr(self._router, name)

    def pick(
        self, key: bytes | None, tried: Collection[Endpoint], now_s: float
    ) -> tuple[Endpoint, Channel]:
        """Return the server. See `Router.pick`."""
        return self._router.pick_only(self._endpoint, now_s)

    def is_listed(self, endpoint: Endpoint) -> bool:
        """Return True, so that a call does not go on to another server."""
        return True


def _refuse_owned_keys(service: str, endpoints: Collection[Endpoint]) -> None:
    """Raise UsageError if every server would forward its call to the one owner of the key.

    A plain list of servers has no grants. Without an imported class, the servers then refuse it.
    """
    marks = filter(None, map(mark_of, declarations_of(service) if len(endpoints) > 1 else ()))
    tags = (tag for each in endpoints for tag in each.tags if tag.startswith(GRANT))
    if any(each.key and not each.key.spill for each in marks) or any(
        tag.endswith(f":{service}") for tag in tags
    ):
        raise UsageError(f"{service} declares a key, so a call has one server: do not broadcast it")


def broadcast(mode: Mode, options: CallOptions, payload: Sized) -> dict[str, Any]:
    """See `Broadcast.run`."""
    return Broadcast(options, payload, mode).run()


class Broadcast:
    """Calls all servers of a service. Any thread but a loop thread, once.

    Args:
        options: of the call; its time-out is for all servers together.
        payload: the encoded request.
        mode: ``first_error``: the first failure cancels the other calls; ``all``: each call runs
            to its end.

    Raises:
        UsageError: the mode is wrong.
    """

    def __init__(self, options: CallOptions, payload: Sized, mode: Mode) -> None:
        if mode not in _MODES:
            raise UsageError(f"mode={mode!r}: must be one of {', '.join(map(repr, _MODES))}")
        self._options = options
        self._payload = payload
        self._started_s = monotonic_s()
        self._deadline_s = self._started_s + options.timeout_s
        self._first_error_ends = mode == "first_error"
        self._lock = threading.Lock()
        self._waiting: deque[Endpoint] = deque()
        self._running: dict[str, Completion | None] = {}  # None: it is being started
        self._outcomes: dict[str, Any] = {}
        self._places: dict[str, str] = {}  # the `PROCESS_FIELD` of each answer that has one
        self._error: RpcError | None = None
        self._ended = threading.Event()
        self._starting = False
        self._cancelled = False

    def run(self) -> dict[str, Any]:
        """Call the servers and wait; return address -> result, or address -> result or RpcError.

        Raises:
            RpcError: in mode ``first_error``, the first failure; in both modes, that the registry
                has not answered by the deadline.
        """
        self._wait_for_endpoints()
        self._waiting.extend(self._options.router.endpoints())
        order = [endpoint.address for endpoint in self._waiting]
        if not order:
            return {}
        _refuse_owned_keys(self._options.spec.service, self._waiting)
        if (spec := self._options.spec).features.metadata:
            self._options = copy(self._options)
            self._options.spec = with_field(spec, BROADCAST_FIELD, str(len(order)))
        try:
            self._start_calls()
            self._ended.wait()
        except BaseException:  # Ctrl-C, or what another signal handler raises
            self._cancel_calls()
            raise
        missed = self._missed_processes()
        if self._first_error_ends and (error := self._error or next(iter(missed.values()), None)):
            raise error
        return {address: self._outcomes[address] for address in order} | missed

    def _missed_processes(self) -> dict[str, RpcError]:
        """Return an error for each process that runs beside one that was called, but was not."""
        running: dict[tuple[str, str], str] = {}
        reached: set[tuple[str, str]] = set()
        for address, place in self._places.items():
            server, *numbers = place.split(" ")
            reached.update((server, number) for number in numbers[:1])
            running |= {(server, n): f"process {n} beside {address}" for n in numbers[1:]}
        missed = [name for process, name in running.items() if process not in reached]
        failed = [each for each, found in self._outcomes.items() if isinstance(found, RpcError)]
        if len(missed) <= len(failed - self._places.keys()):  # They have their errors already.
            return {}
        text = "was not called: the client does not list its own address, or cannot reach it"
        return {name: RpcError(StatusCode.UNAVAILABLE, f"{name} {text}") for name in missed}

    def _wait_for_endpoints(self) -> None:
        """Block until the registry has answered, or for a short time if servers are stored."""
        router = self._options.router
        until_s = self._deadline_s - reporting_time_s(self._options)
        if router.registry_answered.wait(min(_REGISTRY_WAIT_S, (until_s - monotonic_s()) / 2.0)):
            return
        answered = threading.Event()
        router.call_when(router.has_endpoints, answered.set)
        router.call_when(router.registry_answered, answered.set)
        in_time = answered.wait(max(0.0, until_s - monotonic_s()))
        router.forget_callback(answered.set)
        if not in_time:
            # Other calls may have the same error. The hop tells a server whose call has failed.
            error = copy(router.registry_error() or no_server_error(self._options))
            spec = self._options.spec
            error._hop_ = Hop(spec.service, spec.method, "", self._started_s)
            raise error

    def _start_calls(self) -> None:
        """Call as many servers as may be called at the same time. Any thread."""
        with self._lock:
            if self._starting:  # by another thread, or below: a call may end while it is started
                return
            self._starting = True
        while True:
            with self._lock:
                if not self._waiting or len(self._running) >= AT_ONCE_MAX:
                    self._starting = False
                    return
                endpoint = self._waiting.popleft()
                self._running[endpoint.address] = None
            controller = ClientController()
            call = self._call(endpoint, controller)
            self._running[endpoint.address] = call
            if self._cancelled:
                call.cancel()
            call.add_done_callback(self._on_done(endpoint.address, controller))

    def _call(self, endpoint: Endpoint, controller: ClientController) -> Completion:
        options = copy(self._options)
        options.controller = controller
        options.set_timeout(self._deadline_s - monotonic_s())
        options.router = cast("Router", _OneServerRouter(options.router, endpoint))
        options.hedged = False
        options.in_broadcast = True
        options.choose_path()  # C knows only the real router
        return start_future(options, self._payload)

    def _on_done(self, address: str, controller: ClientController) -> Callable[[Completion], None]:
        """Return the callback of the call to `address`."""

        def on_done(call: Completion) -> None:
            error = call.exception()
            with self._lock:
                self._running.pop(address, None)
                self._outcomes[address] = call.result() if error is None else error
                if place := controller.response_metadata.get(PROCESS_FIELD):
                    self._places[address] = place
                is_first_error = self._error is None and isinstance(error, RpcError)
                if is_first_error:
                    self._error = cast("RpcError", error)
            if is_first_error and self._first_error_ends:
                self._cancel_calls()
            self._start_calls()
            with self._lock:
                all_done = not (self._running or self._waiting)
            if all_done:
                self._ended.set()

        return on_done

    def _cancel_calls(self) -> None:
        """Start no further call and cancel those in flight. Any thread."""
        with self._lock:
            self._cancelled = True  # before the calls are read: `_start_calls` does the reverse
            self._waiting.clear()
            running = list(self._running.values())
        for call in filter(None, running):
            call.cancel()
