"""All that a call needs beside its request, and the one function that reads it from arguments."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from math import floor, inf
from typing import TYPE_CHECKING, Any

from libevrpc.call.interception import Chain
from libevrpc.call.nested import Dependency
from libevrpc.call.scope import CallScope
from libevrpc.client.controller import (
    TIMEOUT_S_MAX,
    ClientController,
    check_controller,
    check_metadata,
    key_bytes,
    wrong_timeout,
)
from libevrpc.client.method import MethodSpec
from libevrpc.client.router import Router
from libevrpc.clock import monotonic_s
from libevrpc.config.client_settings import ClientSettings
from libevrpc.encoding.compress import CompressType
from libevrpc.errors import RpcError, UsageError
from libevrpc.native import accelerated
from libevrpc.net.addresses import Endpoint
from libevrpc.net.eventloop import EventLoop
from libevrpc.protocols.events import UNARY, Reply
from libevrpc.protocols.prpc.codec import META_ROOM_BYTES

if TYPE_CHECKING:
    from libevrpc.client.connectivity import Connectivity
    from libevrpc.registry.targets import Target

CallEnd = tuple[Reply | RpcError, Endpoint | None, int, float]
"""The arguments of `ClientController._note_end_`."""


class CallSettings:
    """What all calls of one client have in common. Immutable, any thread.

    Args:
        loop: the background loop.
        resources: connections and threads of the client. Every call refers to them, so that they
            stay until the last call is done.
        chain: its interceptors.
        target: its target, for `Tracing`.

    Attributes:
        compress_type, checksum: how requests are sent unless a controller sets something else.
        intercepted: there are interceptors. They change the options, so no calls share those.
        inflated_bytes_max: longest reply after decompression.
        request_bytes_max: longest request with its attachment, after compression.
        frame_bytes_max: the same with its metadata.
        timeout_s_max: longest time-out of a call.
        server_wait_s: how long a call waits for a server to be listed, at most.
        fails_fast: a call ends once it has failed to connect to each server, as in gRPC's
            "wait-for-ready".
        is_awaited: the calls may be measured on the caller's asyncio loop.
        outbox_limits: the `calls_max`, `bytes_max` and `timeout_s` of an `Outbox`. Other calls keep
            half of the places of a connection.
    """

    __slots__ = ("__dict__", "frame_bytes_max", "intercepted", "request_bytes_max")

    def __init__(
        self,
        settings: ClientSettings,
        loop: EventLoop,
        resources: object,
        chain: Chain,
        target: Target | None = None,
    ) -> None:
        self.loop = loop
        self.chain = chain
        self._resources = resources
        self.target = target
        self.intercepted = bool(chain.interceptors)
        self.hedge_after_s = settings.hedge_after_s
        self.pass_metadata = settings.pass_metadata
        self.pass_deadline = settings.pass_deadline
        self.compress_type = int(CompressType[settings.compress.upper()])
        self.checksum = settings.checksum
        self.log_calls = settings.log_calls
        self.inflated_bytes_max = settings.inflated_bytes_max
        self.request_bytes_max = settings.body_bytes_max - META_ROOM_BYTES
        self.frame_bytes_max = settings.body_bytes_max
        self.timeout_s_max = TIMEOUT_S_MAX
        self.server_wait_s = inf
        self.fails_fast = self.is_awaited = False
        calls_max = settings.calls_per_connection_max // 2
        self.outbox_limits = calls_max, settings.unsent_bytes_max, settings.timeout_s


@dataclass(slots=True, eq=False, repr=False)
class CallOptions:
    """The method, the route and the checked options of a call.

    Attributes:
        timeout_s, timeout_ms: deadline from the start of the call, retries included.
        key: sends equal keys to the same server.
        idempotent: executing the call twice does no harm.
        metadata: all that is sent; None: there is none.
        needs_attempts: the call must not take the shortcut; see `choose_path`.
        hedged: a second server may get the call too.
        scope: of the handler that makes the call, if the call follows that handler's caller.
        own_timeout_s: the time-out before an inherited deadline shortened it; 0: none did.
        has_own_timeout: the caller or an interceptor has set it. Otherwise a one-way call has no
            deadline once it is accepted.
        deadline_s: as the interceptors were given it.
        end: how the call has ended. Kept for interceptors, which may ask for a controller only
            after the call.
        on_headers: gets the initial metadata of a call without a stream, if the spec reports it.
        waits_for: the call is sent only once this is ready, and stays while no server takes it.
        in_broadcast: it is one of the calls of a broadcast.
        dependency: counts the call, if a handler makes it or a center has listed its servers.
        awaited: has the call until its end, if a handler may wait for it; see `CallScope`.
    """

    spec: MethodSpec
    router: Router
    settings: CallSettings
    idempotent: bool
    hedged: bool
    timeout_s: float = 0.0
    timeout_ms: int = 1
    needs_attempts: bool = True
    end: CallEnd | None = None
    controller: ClientController | None = None
    key: bytes | None = None
    metadata: dict[str, str] | None = None
    scope: CallScope | None = None
    own_timeout_s: float = 0.0
    deadline_s: float = 0.0
    on_headers: Callable[[Mapping[str, str]], object] | None = None
    waits_for: Connectivity | None = None
    in_broadcast: bool = False
    dependency: Dependency | None = None
    awaited: dict[Any, Any] | None = None
    has_own_timeout: bool = False

    @classmethod
    def defaults(
        cls, spec: MethodSpec, router: Router, settings: CallSettings, timeout_s: float = 0.0
    ) -> CallOptions:
        """Return what the calls of a method share if they have no options."""
        hedged = spec.idempotent and settings.hedge_after_s > 0.0
        options = cls(spec, router, settings, spec.idempotent, hedged)
        options.set_timeout(timeout_s)
        options.choose_path()
        if router.calls is not None:
            options.dependency = router.calls[spec.label]
            options.dependency.is_awaited = settings.is_awaited
        return options

    @accelerated
    def copy_defaults(self) -> CallOptions:
        """Return a copy of a method's defaults, for one call."""
        return CallOptions(
            self.spec,
            self.router,
            self.settings,
            self.idempotent,
            self.hedged,
            self.timeout_s,
            self.timeout_ms,
            self.needs_attempts,
            dependency=self.dependency,
        )

    def choose_path(self) -> None:
        """Compute `needs_attempts`. Call this after changing an option that it reads.

        Without that flag a call takes the shortcut: `Attempts` does not prepare its request, and C
        makes the first try. So each option that C lacks must be listed here, which
        unit_test/client/test_shortcut.py checks.
        """
        settings = self.settings
        controller = self.controller
        has_extras = settings.compress_type or settings.checksum
        if controller is not None and not has_extras:
            has_extras = bool(
                controller.attachment or controller.log_id or controller.compress_type
            )
        has_expired = self.timeout_s <= 0.0
        waits_for_ready = self.waits_for is not None
        policy = self.spec.status_retries
        is_counted = settings.log_calls or (policy is not None and policy.throttle is not None)
        self.needs_attempts = bool(
            has_extras
            or has_expired
            or waits_for_ready
            or self.hedged
            or self.in_broadcast
            or is_counted
            or self.router.must_ask(self.spec)
        )

    def set_timeout(self, timeout_s: float) -> None:
        """Set the time-out.

        Raises:
            UsageError: it is no number, or too long.
        """
        try:
            fits = timeout_s + 0.0 <= self.settings.timeout_s_max
        except TypeError, OverflowError:
            fits = False
        if not fits:
            raise wrong_timeout(timeout_s)
        self.timeout_s = timeout_s
        if timeout_s > 0.001:
            self.timeout_ms = floor(timeout_s * 1000.0)  # `int` takes twice as long.
        else:
            self.timeout_ms = 1
            self.choose_path()  # the time may be over

    def new_controller(self) -> ClientController:
        """Make the controller that an interceptor asks for, since the caller has passed none."""
        controller = ClientController()
        self.controller = controller
        if self.end:
            controller._note_end_(*self.end)
        return controller


def parse_options(
    defaults: CallOptions,
    timeout_s: float | None,
    controller: ClientController | None,
    key: bytes | str | None,
    idempotent: bool | None,
    metadata: Mapping[str, str] | None,
    scope: CallScope | None,
    oneway: bool,
) -> CallOptions:
    """Check the arguments of a call, and add what it inherits from the handler with this `scope`.

    Raises:
        UsageError: one has a wrong type, the protocol cannot carry it, or the time-out is too long.
    """
    options = defaults.copy_defaults()
    spec = options.spec
    settings = options.settings
    if metadata is not None:
        check_metadata(metadata)
        if metadata and not spec.features.metadata:
            raise UsageError("metadata: only wire = prpc or grpc carries it")
        options.metadata = {**metadata}  # a retry must not see what the caller changes meanwhile
    if controller is not None:
        check_controller(controller, spec.features)
        controller.reset()
        options.controller = controller
        if controller.metadata:
            options.metadata = {**controller.metadata, **(options.metadata or {})}
        options.choose_path()
    if timeout_s is not None:
        options.set_timeout(timeout_s)
        options.has_own_timeout = True
    if idempotent is not None and spec.streams == UNARY:
        options.idempotent = idempotent
    if key is not None:
        options.key = key_bytes(key)
    if settings.hedge_after_s > 0.0:
        options.hedged = options.idempotent and key is None
        options.choose_path()
    if scope is not None:
        inherit(options, scope, oneway)
    return options


def inherit(options: CallOptions, scope: CallScope, oneway: bool) -> None:
    """Link a call to the one that the calling handler serves; add its metadata and deadline."""
    if (served := scope.call) is None:
        return
    settings = options.settings
    options.dependency = dependency = served.entry.dependencies[options.spec.label]
    dependency.is_awaited = settings.is_awaited
    deadline_s, fields = scope.inherited()
    if fields and (passed := {n: fields[n] for n in settings.pass_metadata if n in fields}):
        options.metadata = passed | (options.metadata or {})
    if deadline_s is None or oneway:
        return
    options.awaited = scope.__dict__.setdefault("awaited", {})  # atomic
    if not settings.pass_deadline:
        return
    options.scope = scope
    left_s = deadline_s - monotonic_s()
    if left_s < options.timeout_s:
        scope.arrived_s = served.arrived_s
        options.own_timeout_s = options.timeout_s
        options.set_timeout(left_s)
