"""All that a call needs beside its request, in one immutable object that many calls can share."""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType

from libevrpc.balancing.retry import RetryBudget
from libevrpc.call.interception import Chain
from libevrpc.call.scope import CallScope
from libevrpc.client.controller import (
    TIMEOUT_S_MAX,
    ClientController,
    check_controller,
    check_metadata,
    check_without_prpc,
    key_bytes,
    wrong_timeout,
)
from libevrpc.client.method import MethodSpec
from libevrpc.client.router import Router
from libevrpc.config.settings import ClientSettings
from libevrpc.encoding.compress import CompressType
from libevrpc.net.eventloop import EventLoop
from libevrpc.observe.call_log import ClientCallLog
from libevrpc.observe.observer import Observe
from libevrpc.protocols.client_connection import ClientCall, RepeatableCall
from libevrpc.protocols.prpc.codec import META_ROOM_BYTES
from libevrpc.protocols.prpc.extensions import CLIENT_HELLO

__all__ = ["CallOptions", "CallSettings"]

_NO_METADATA: Mapping[str, str] = MappingProxyType({})


class CallSettings:
    """What all calls of one client have in common. Immutable, any thread.

    Args:
        settings: of the client.
        loop: the background loop.
        resources: connections and threads of the client. Every call refers to them, so that they
            stay until the last call is done.
        chain: its interceptors.

    Attributes:
        compress_type, checksum: how requests are sent unless a controller sets something else.
        hello_field: what the first request of a connection sends to the server about this client.
        plain_requests: requests are PRPC's, without compression, checksum and observer.
        observe: makes the observer of each call; None: calls are not observed.
        inflated_bytes_max: longest reply after decompression.
        request_bytes_max: longest request with its attachment, after compression.
        frame_bytes_max: the same with its metadata.
    """

    __slots__ = (
        "_resources",
        "chain",
        "checksum",
        "compress_type",
        "frame_bytes_max",
        "hedge_after_s",
        "hedge_budget",
        "hello_field",
        "inflated_bytes_max",
        "loop",
        "observe",
        "plain_requests",
        "request_bytes_max",
    )

    def __init__(
        self, settings: ClientSettings, loop: EventLoop, resources: object, chain: Chain
    ) -> None:
        self.chain = chain
        self.hedge_after_s = settings.hedge_after_s
        self.hedge_budget = RetryBudget(settings.hedge_percent / 100.0, 0.1)  # loop thread only
        self.loop = loop
        self.observe: Observe | None = ClientCallLog if settings.log_calls else None
        self._resources = resources
        self.hello_field = CLIENT_HELLO.field()
        self.compress_type = int(CompressType[settings.compress.upper()])
        self.checksum = settings.checksum
        self.plain_requests = (
            not self.compress_type
            and not self.checksum
            and settings.wire == "prpc"
            and self.observe is None
        )
        self.inflated_bytes_max = settings.inflated_bytes_max
        self.request_bytes_max = settings.body_bytes_max - META_ROOM_BYTES
        self.frame_bytes_max = settings.body_bytes_max


class CallOptions:
    """The method, the route and the caller's options of a call, checked. Immutable, any thread.

    Args:
        spec: the method.
        router: chooses the server.
        settings: what all calls of the client have in common.
        timeout_s: deadline from the start of the call, retries included.
        controller: of the caller; None is faster.
        key: sends equal keys to the same server.
        idempotent: executing the call twice does no harm.
        metadata: all that is sent, checked; None: that of the controller.

    Attributes:
        timeout_ms: the time-out as it is sent.
        call_class: of the first try; see `Invocation._call_class`.
        usual: the request is a payload and a time-out and nothing else, and the caller needs only
            the payload of the reply.
        hedged: a second server may get the call too.
        layered: it is hedged or intercepted; see `layers`.
        scope: of the handler that makes the call, if the call follows that handler's caller.
        own_timeout_s: the time-out before an inherited deadline shortened it; 0: none did.

    Raises:
        UsageError: time-out, key or controller are of a wrong type, or the time-out is too long.
    """

    __slots__ = (
        "call_class",
        "controller",
        "hedged",
        "idempotent",
        "key",
        "layered",
        "metadata",
        "own_timeout_s",
        "router",
        "scope",
        "settings",
        "spec",
        "timeout_ms",
        "timeout_s",
        "usual",
    )

    def __init__(
        self,
        spec: MethodSpec,
        router: Router,
        settings: CallSettings,
        timeout_s: float,
        controller: ClientController | None,
        key: bytes | str | None,
        idempotent: bool,
        metadata: Mapping[str, str] | None = None,
    ) -> None:
        try:
            fits = timeout_s + 0.0 <= TIMEOUT_S_MAX
        except (TypeError, OverflowError):
            fits = False
        if not fits:
            raise wrong_timeout(timeout_s)
        if controller is not None:
            check_controller(controller)
            if spec.make_frame is not None or spec.make_grpc is not None:
                check_without_prpc(controller, spec.make_grpc is not None)
        self.spec = spec
        self.router = router
        self.settings = settings
        self.timeout_s = timeout_s
        self.timeout_ms = int(timeout_s * 1000.0) if timeout_s > 0.001 else 1
        self.controller = controller
        self.key = None if key is None else key_bytes(key)
        self.idempotent = idempotent
        self.call_class = RepeatableCall if idempotent and router.retries_max else ClientCall
        self.usual = (
            settings.plain_requests and controller is None and timeout_s > 0.0 and not metadata
        )
        if metadata is None:
            metadata = _NO_METADATA if controller is None else controller.metadata or _NO_METADATA
        self.metadata: Mapping[str, str] = metadata
        self.hedged = idempotent and key is None and settings.hedge_after_s > 0.0
        self.layered = self.hedged or settings.chain.interceptors != ()
        self.scope: CallScope | None = None
        self.own_timeout_s = 0.0

    def changed(
        self,
        timeout_s: float,
        controller: ClientController | None,
        metadata: Mapping[str, str],
        router: Router | None = None,
    ) -> CallOptions:
        """Return options that differ in these values."""
        check_metadata(metadata)
        changed = CallOptions(
            self.spec,
            router or self.router,
            self.settings,
            timeout_s,
            controller,
            self.key,
            self.idempotent,
            metadata,
        )
        changed.scope, changed.own_timeout_s = self.scope, self.own_timeout_s
        return changed
