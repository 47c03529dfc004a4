"""The client behind a channel: grpcio's defaults, the specs of its methods, and its state."""

import contextlib
import logging
import os
import threading
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Literal

import grpc
from google.protobuf import descriptor_pool

from libevrpc.client.client import ClientBase, ClientProfile
from libevrpc.client.connectivity import Connectivity, State
from libevrpc.client.method import MethodSpec, bytes_spec, is_idempotent, lists_by_method
from libevrpc.client.router import Router
from libevrpc.config import rules
from libevrpc.config.client_settings import ClientSettings
from libevrpc.config.derived import tls_mode
from libevrpc.encoding.compress import compress_type_of
from libevrpc.errors import RpcError, StatusCode, UsageError
from libevrpc.grpc.calling.credentials import (
    ChannelCredentials,
    PluginContext,
    metadata_of,
    secure_credentials,
)
from libevrpc.grpc.calling.health import WATCH, HealthCheck, HealthResolver
from libevrpc.grpc.calling.options import ChannelOptions, our_target
from libevrpc.grpc.calling.proxies import proxy_variable, read_rule
from libevrpc.grpc.options import RECEIVE_BYTES_MAX, Options, UnservedError, too_long
from libevrpc.net.addresses import Endpoint
from libevrpc.net.eventloop import EventLoop
from libevrpc.net.listener import is_loopback
from libevrpc.net.resolver import LOCALHOST
from libevrpc.net.serial_thread import SerialThread
from libevrpc.protocols.engine import NO_DEADLINE_S
from libevrpc.protocols.events import Streams
from libevrpc.protocols.prpc.codec import META_ROOM_BYTES
from libevrpc.registry.base import Resolver
from libevrpc.registry.targets import parse_target

log = logging.getLogger(__name__)

Serializer = Callable[[Any], bytes] | None
Deserializer = Callable[[bytes], Any] | None

_FIXED = ("direct", "list")
_SAME_FOR_ALL = (*_FIXED, "dns", "lars")
"""Kinds of targets whose servers do not depend on the service."""
_reported_variables: set[str] = set()


@dataclass(frozen=True, slots=True, kw_only=True)
class ChannelSettings(ClientSettings):
    """The settings of a client, with the defaults that grpcio's programs rely on."""

    wire: Literal["grpc", "prpc"] = rules.setting(
        "grpc", "protocol of the servers", choices=("grpc", "prpc")
    )
    timeout_s: float = rules.setting(NO_DEADLINE_S, "no deadline", 0.001, NO_DEADLINE_S)
    stream_timeout_s: float = rules.setting(NO_DEADLINE_S, "no deadline", 0.001, NO_DEADLINE_S)
    pass_deadline: bool = rules.setting(False, "a handler's calls have deadlines of their own")
    calls_per_connection_max: int = rules.count(100_000, "calls wait for the server's streams")
    unsent_bytes_max: int = rules.size(rules.FRAME_BYTES_MAX, "so do their requests")


@dataclass(frozen=True, slots=True, kw_only=True)
class OneServerSettings(ChannelSettings):
    """Those of a channel to one address, which has no other server to try sooner."""

    connect_timeout_s: float = rules.span(20.0, "MIN_CONNECT_TIMEOUT of gRPC", 0.001)


class ChannelClient(ClientBase):
    """What the channels for threads and for asyncio have in common; see `channel`. Thread-safe.

    Attributes:
        is_installed: the program has called grpcio's own factory; see `install`.
        secure: the connections may carry credentials of calls.
        call_credentials, compression: of calls.
        watchers: called on any thread when the state may have changed.
        call_callbacks, state_callbacks: run the program's callbacks. They hold one job for each
            callback that it has added, and one for all changes of the state.
    """

    def __init__(
        self,
        target: str,
        credentials: ChannelCredentials | None,
        read: ChannelOptions,
        compression: grpc.Compression | None,
        arguments: Mapping[str, Any],
        is_installed: bool = False,
    ) -> None:
        self.is_installed = is_installed
        make_ssl_context = None
        if credentials is not None and not credentials.local:
            if read.overrides_name:  # grpcio then accepts the same names as OpenSSL
                credentials = replace(credentials, checks_like_grpcio=False)
            make_ssl_context = credentials._ssl_context_
        self.options = read
        self.given_target = target
        self.closed = False
        self.compression = read.compression if compression is None else compression
        compress_type_of(self.compression or 0)  # a wrong one is refused here, and not in each call
        given = {name: value for name, value in arguments.items() if value is not None}
        settings: dict[str, Any] = read.settings | self._read_limits(given) | given
        settings_class: type[ChannelSettings] = ChannelSettings
        if isinstance(target, str):
            # Behind a proxy, only the proxy may be able to look the name up.
            proxy_of = read.proxy
            is_proxied = proxy_of is not None and proxy_of(_named_by(target)) is not None
            balances = settings.get("balancer") is not None and not is_proxied
            if balances and is_installed:  # The two addresses of `localhost` are one server.
                balances = _named_by(target).host != LOCALHOST
            target = our_target(target, balances)
            if "://" not in target:
                settings_class = OneServerSettings
        self._client_profile_ = ClientProfile(
            settings_class,
            read.authority,
            read.silence_s_max,
            make_ssl_context,
            like_grpcio=True,
            proxy_of=read.proxy,
            both_loopbacks=is_installed,
        )
        super().__init__(target, **settings)
        self.target = parse_target(target)
        if credentials is not None and credentials.local:
            self._require_local()
        self.secure = credentials is not None or tls_mode(self.settings) != "off"
        self.call_credentials = None if credentials is None else credentials.call
        self.watchers: dict[Callable[[], object], None] = {}
        self._services: dict[str, None] = {}  # what the methods made so far are looked up by
        self._one_lookup = self.target.service
        if self.target.scheme in _SAME_FOR_ALL:
            self._one_lookup = self.target.text
        # gRPC's policy pick_first, which is also its default, checks no health (proposal A17).
        is_balanced = isinstance(settings.get("balancer"), str) or self.target.scheme not in _FIXED
        self._health_service = read.health_service if is_balanced else None
        if read.ignored:
            log.warning("channel options that have no effect: %s", "; ".join(read.ignored))
        if read.reads_variables:
            self._warn_of_proxy_variable()

    def _warn_of_proxy_variable(self) -> None:
        """Log once that grpcio would have sent this channel through a proxy."""
        name = proxy_variable()
        if not name or name in _reported_variables or self.target.scheme not in (*_FIXED, "dns"):
            return
        rule = read_rule(os.environ[name])
        if rule is not None and rule(_named_by(self.given_target)) is not None:
            _reported_variables.add(name)
            log.warning(
                "environment variable %s has no effect on this channel; pass the option"
                " grpc.http_proxy, or grpc.enable_http_proxy=0, or use libevrpc.grpc.install()",
                name,
            )

    def _refined_(self, resolver: Resolver, loop: EventLoop) -> Resolver:
        """See `ClientBase`; with a `healthCheckConfig`, it lists only the healthy servers."""
        resolver = super()._refined_(resolver, loop)
        if self._health_service is None:
            return resolver
        spec = self._bytes_spec(WATCH)
        context = PluginContext(self.service_url(spec.service), spec.method)
        # The resolver must not refer to this client, which closes when it is dropped.
        credentials = partial(metadata_of, self.call_credentials, context)
        check = HealthCheck(self._health_service, spec, credentials, self.options.backoff)
        return HealthResolver(check, resolver, loop, self._channel_factory_(loop))

    def _read_limits(self, settings: dict[str, Any]) -> dict[str, int]:
        """Note the limits of messages, and return the settings that let such messages pass."""
        send = self.options.send_bytes_max
        receive = self.options.receive_bytes_max
        if receive is None:
            receive = settings.get("body_bytes_max") or RECEIVE_BYTES_MAX
        self._send_bytes_max = rules.FRAME_BYTES_MAX if send is None else send
        self._receive_bytes_max = receive
        body_bytes = min(max(receive, send or 0) + META_ROOM_BYTES, rules.FRAME_BYTES_MAX)
        return {"body_bytes_max": body_bytes} if body_bytes > rules.BODY_BYTES else {}

    def _require_local(self) -> None:
        hosts = [each.host for each in self.target.endpoints if each.host != "localhost"]
        proxies = map(self.options.proxy or (lambda _: None), self.target.endpoints)
        hosts += [
            each.endpoint.host for each in proxies if each and each.endpoint.host != "localhost"
        ]
        with contextlib.suppress(ValueError):  # a name
            if self.target.scheme in _FIXED and all(map(is_loopback, hosts)):
                return
        raise UnservedError(
            f"target {self.target.text}: local credentials need a loopback address or a unix"
            " socket, and no proxy on another machine; use ssl_channel_credentials"
        )

    def _after_fork_(self) -> None:
        """See `ClientBase`."""
        super()._after_fork_()
        self._watch_lock = threading.Lock()
        self._watched: dict[Router, Connectivity] = {}
        # Callbacks may block, as with grpcio. One of a call may wait for the channel's state.
        self.call_callbacks = SerialThread("libevrpc-callbacks")
        self.state_callbacks = SerialThread("libevrpc-state")

    @property
    def closes_at_once(self) -> bool:
        """True if `close` has no thread of a registry to wait for."""
        return self.target.scheme in _FIXED

    def close(self) -> None:
        """Close the connections; calls in flight fail."""
        self.closed = True
        self._close_routes_()
        _call_all(self.watchers)  # without a router, nothing else would call them

    # -- methods ------------------------------------------------------------------------

    def add_method(self, path: str) -> None:
        """Note that a stub has the method ``/pkg.Service/Method``, whose servers are then sought.

        Raises:
            UsageError: the path has another form.
        """
        lookup = self._bytes_spec(path).lookup
        self._services[self._one_lookup or lookup] = None

    def _bytes_spec(self, path: str) -> MethodSpec:
        name = path.removeprefix("/")
        per_method = lists_by_method(self.target)
        return bytes_spec(self.settings.wire, per_method, name, self.options.user_agent)

    def spec(
        self, path: str, streams: Streams, serializer: Serializer, deserializer: Deserializer
    ) -> MethodSpec:
        """Return the spec of a method that was added."""
        spec = self._bytes_spec(path)
        idempotent = False
        with contextlib.suppress(KeyError):  # the messages need not be protobuf's
            idempotent = is_idempotent(descriptor_pool.Default().FindMethodByName(spec.label))
        config = self.options.method(spec.service, spec.method)
        return replace(
            spec,
            lookup=self._one_lookup or spec.lookup,
            encode=_encoding(serializer, min(self._send_bytes_max, config.request_bytes_max)),
            parse=_parsing(deserializer, min(self._receive_bytes_max, config.response_bytes_max)),
            idempotent=idempotent,
            status_retries=config.retries,
        ).streaming(streams)

    def service_url(self, service: str) -> str:
        """Return the URL of a service, as `grpc.AuthMetadataContext.service_url` has it."""
        endpoints = self.target.endpoints
        host = self.options.authority or (endpoints[0].address if endpoints else "")
        return f"https://{host.removesuffix(':443')}/{service}"

    # -- the state ----------------------------------------------------------------------

    def connectivity(self, router: Router, loop: EventLoop) -> Connectivity:
        """Return what watches the connections of a router."""
        on_change = partial(_call_all, self.watchers)  # a router must not keep its client alive
        with self._watch_lock:
            if router not in self._watched:
                self._watched[router] = Connectivity(router, loop, self.options.backoff, on_change)
            return self._watched[router]

    def state(self, connect: bool = False) -> grpc.ChannelConnectivity:
        """Return the best state of the channel's services; then begin to `connect` to them.

        Raises:
            UsageError: there is nothing to connect to, since no service is known.
        """
        services = [self._one_lookup] if self._one_lookup else list(self._services)
        if connect and not services and not self.closed:
            raise UsageError(
                f"target {self.target.text} has servers for each service: make the stub before"
                " you wait for the channel"
            )
        try:
            routes = [self._route_(each) for each in services]
        except UsageError:
            if not self.closed:
                raise
        if self.closed:
            return grpc.ChannelConnectivity.SHUTDOWN
        watched = [self.connectivity(router, settings.loop) for router, settings in routes]
        best = min((each.state() for each in watched), default=State.IDLE)
        if connect:
            for each in watched:
                each.connect()
        return grpc.ChannelConnectivity[best.name]


def open_client(
    target: str,
    credentials: object,
    options: Options | None,
    compression: grpc.Compression | None,
    settings: Mapping[str, Any],
) -> ChannelClient:
    """Return the client for the arguments of `channel`."""
    ours = None if credentials is None else secure_credentials(credentials)
    read = ChannelOptions(options, ours is not None and not ours.local)
    return ChannelClient(target, ours, read, compression, settings)


def _named_by(target: str) -> Endpoint:
    """Return the first server of a target, without a look-up. Raises as `parse_target`."""
    endpoints = parse_target(our_target(target, balances=False)).endpoints
    return endpoints[0] if endpoints else Endpoint("", 0)


def _call_all(watchers: Iterable[Callable[[], object]]) -> None:
    for watcher in list(watchers):
        watcher()


# The statuses below are those of gRPC's "statuscodes".


def _encoding(serializer: Serializer, bytes_max: int) -> Callable[[Any], bytes]:
    def encode(request: Any) -> bytes:
        try:
            data = request if serializer is None else serializer(request)
            if not isinstance(data, bytes):
                raise TypeError(f"it is {type(data).__name__}, not bytes")
        except Exception as exc:
            raise RpcError(StatusCode.INTERNAL, f"cannot serialize the request: {exc!r}") from exc
        if len(data) > bytes_max:
            raise too_long(len(data), bytes_max, "send")
        return data

    return encode


def _parsing(deserializer: Deserializer, bytes_max: int) -> Callable[[bytes], Any]:
    def parse(data: bytes) -> Any:
        if len(data) > bytes_max:
            raise too_long(len(data), bytes_max, "receive")
        try:
            return data if deserializer is None else deserializer(data)
        except Exception as exc:
            raise RpcError(StatusCode.INTERNAL, f"cannot parse the response: {exc!r}") from exc

    return parse
