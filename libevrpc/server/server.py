"""`RpcServer`: the interface of a server. It connects the parts, which do the work."""

from __future__ import annotations

import contextlib
import contextvars
import logging
import os
import sys
import threading
import weakref
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import astuple
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self, Unpack

from google.protobuf.descriptor import ServiceDescriptor

from libevrpc.call.interception import Interceptor
from libevrpc.config.credentials import Reloading, read_tokens
from libevrpc.config.loading import adjusted, load_settings
from libevrpc.config.settings import ServerSettings, tls_mode
from libevrpc.encoding.protobufs import JsonRules
from libevrpc.errors import EvrpcError, UsageError
from libevrpc.gen.internal_pb2 import SteerRequest
from libevrpc.net.addresses import parse_endpoint
from libevrpc.net.eventloop import on_any_loop
from libevrpc.net.listener import is_loopback, port_of, unbind
from libevrpc.protocols.detection import AdapterContext
from libevrpc.protocols.events import MessageLimits
from libevrpc.protocols.http.pages import Pages
from libevrpc.server.calls.authentication import Authenticator
from libevrpc.server.calls.call import running_call
from libevrpc.server.calls.internal import internal_entries
from libevrpc.server.calls.policy import CallPolicy
from libevrpc.server.connection.adapters import open_adapters
from libevrpc.server.dispatch_thread import SharedPort
from libevrpc.server.hooks import IN_STOP_HOOK, Hook, Hooks, StartInterrupted
from libevrpc.server.membership.readiness import Readiness, ReadyCheck
from libevrpc.server.membership.registration import Registration, Standing
from libevrpc.server.membership.steering import Overrides, SteeredServer, Steering, wait_until_idle
from libevrpc.server.monitoring.own_pages import ChildPlace, OwnPages
from libevrpc.server.monitoring.statistics import ServerStatistics
from libevrpc.server.monitoring.totals import read_totals
from libevrpc.server.pages import services_text
from libevrpc.server.ports import Ports, Sockets, bound_addresses, bound_host
from libevrpc.server.processes.signals import InterruptibleEvent, StopSignals
from libevrpc.server.services.methods import MethodEntry, MethodTable
from libevrpc.server.services.offers import Offer
from libevrpc.server.services.services import object_services, service_entries
from libevrpc.server.threads import ServerThreads

if TYPE_CHECKING:
    import ssl

    from libevrpc.gen.arguments import ServerArguments
    from libevrpc.net.tls import ServerTls
    from libevrpc.server.processes.child import Parent
    from libevrpc.server.processes.group import ProcessGroup
    from libevrpc.server.thread_pool import PoolThread

log = logging.getLogger(__name__)

_TOKENS = "list of tokens, with any that you have removed,"
"""What the warning about an invalid token file names as still in use."""
_WITHDRAW_MAX_S, _WITHDRAW_QUIET_S = 2.0, 0.25
"""A service that is being removed is served for this long, or until it has had no call for that."""
_REDIRECT_S = 90.0
"""Then its callers are sent to other servers: by this time all have the registry's new list."""
_SIGNAL_CHECK_S = 0.05
_EXIT_S, _STOP_HOOKS_S = 10.0, 11.0
"""How long a child may take beyond `drain_s` for its registry and threads, and for stop hooks."""

_servers: weakref.WeakSet[RpcServer] = weakref.WeakSet()


def _in_child() -> None:
    """Close the ports and connections of the parent process in a forked child."""
    for server in list(_servers):
        server.after_fork()


os.register_at_fork(after_in_child=_in_child)


class RpcServer:
    """Serves typed services, protobuf services and plain objects.

    Create a server and add services. Then call `run`, call `start` and `stop`, or use `with` or
    `async with`. The server is thread-safe. With one process, services can be added and removed
    while it runs.

    Arguments override the `LIBEVRPC_SERVER_*` environment variables, which override the ini file.

    Args:
        listen: one or more of `host:port`, `[v6]:port` and `unix:///path`; `127.0.0.1:9998` by
            default. Port 0 picks a free port. The server listens on every address of a host name,
            and `[::]` includes IPv4.
        threads: the number of loop threads, which serve the connections: 1 to 64, by default 2.
        workers: the most worker threads, which run the handlers: 1 to 4096, by default 32.
        client_timeout_s: disconnect a client that uses heartbeats after this many seconds of
            silence; 30 by default.
        registry: where to register, such as `center://host:8899`. Give several targets as a list or
            separated by spaces.
        advertise: the address for clients, if it differs from the listen address.
        processes: the number of serving processes: 1 to 256, by default 1. With more than one,
            `start` forks, so add all services first and start no thread before it.
        config: the path of an ini file, such as `config/server.ini`.
        interceptors: these wrap each call, the first outermost; see docs/howto/interceptors.md.
        ssl_context: a TLS context to use instead of the `tls_*_file` settings.
        ready_check: a plain or async function that each process calls every second. The server is
            not ready until it returns True, nor while it returns False, raises or hangs.
        on_start: a plain or async function that each process calls before it serves, and before the
            start hooks of its services; see docs/howto/serving.md.
        on_stop: like `on_start`, but called after the last call and the services' stop hooks.
        **settings: any other server setting; see docs/reference/configuration.md.

    Attributes:
        settings (ServerSettings): the settings in effect.

    Raises:
        ConfigError: a setting is invalid.
    """

    def __init__(
        self,
        listen: str | Sequence[str] | None = None,
        *,
        threads: int | None = None,
        workers: int | None = None,
        client_timeout_s: float | None = None,
        registry: str | Sequence[str] | None = None,
        advertise: str | None = None,
        processes: int | None = None,
        config: str | Path | None = None,
        interceptors: Iterable[Interceptor] = (),
        ssl_context: ssl.SSLContext | None = None,
        ready_check: ReadyCheck | None = None,
        on_start: Hook | None = None,
        on_stop: Hook | None = None,
        **settings: Unpack[ServerArguments],
    ) -> None:
        given = {
            "listen": listen,
            "threads": threads,
            "workers": workers,
            "client_timeout_s": client_timeout_s,
            "registry": registry if isinstance(registry, str | None) else " ".join(registry),
            "advertise": advertise,
            "processes": processes,
            **settings,
        }
        self.settings = load_settings(ServerSettings, config=config, arguments=given)
        with self.settings.located("listen"):
            path = self.settings.token_file
            tokens = Reloading(_TOKENS, [path], partial(read_tokens, path))
            self._authenticator = Authenticator(tokens) if path else None
            tls = self._open_tls(ssl_context)
            self._policy = CallPolicy(self.settings, interceptors)
            self._ports = Ports(self.settings, bool(path or (tls and tls.authenticates)))
        self._offers: dict[str, Offer] = {}
        self._leaving: set[str] = set()  # withdrawn from the registries, and still served
        self._readiness = Readiness(ready_check, self._announce_now)
        self._hooks = Hooks(on_start, on_stop)
        self._ready_calls = 0  # of `set_ready`, so that children notice each one
        self._applied: dict[str, Any] = {}  # in a child: the parent's last state
        self._steering = Steering(self._as_steered())
        internal = internal_entries(
            lambda: self._offers, self._not_ready, self._steering.steer, self.settings.admins
        )
        self._methods = MethodTable().with_entries(internal)
        self._change_lock = threading.Lock()  # services are added and removed one at a time
        self._threads = ServerThreads(self.settings, self._policy, self._authenticator, tls)
        self._group: ProcessGroup | None = None  # in the parent of several processes
        self._shut_down: Callable[[float], None] | None = None  # while it runs
        self._registration: Registration | None = None
        self._addresses: tuple[str, ...] = ()
        self._stop_now, self._stopped = threading.Event(), InterruptibleEvent()
        self._threads_in_stop: set[int] = set()
        self._drain_s: float | None = None  # of the first `stop`
        self._own_pages = OwnPages(self.settings, self._read_for_pages, lambda: self._offers)
        self._pages = self._own_pages.pages
        with self.settings.located():
            self._adapters = open_adapters(self.settings.wires, self._adapter_context())

    def _read_for_pages(self) -> tuple[str, Sequence[PoolThread], ServerStatistics, Standing]:
        return self.address, self._threads.pool, self.statistics(), self._standing()

    def _open_tls(self, context: ssl.SSLContext | None) -> ServerTls | None:
        if context is not None and self.settings.tls == "auto":
            self.settings = adjusted(self.settings, {"tls": "required"})
        if tls_mode(self.settings) == "off":
            return None
        from libevrpc.net.tls import ServerTls  # loads OpenSSL

        return ServerTls(self.settings, context)

    def _adapter_context(self) -> AdapterContext:
        """Return what the adapters of other protocols than PRPC need of this server."""
        authenticator, own = self._authenticator, self.settings
        return AdapterContext(
            limits=MessageLimits(own.body_bytes_max, own.header_bytes_max, own.inflated_bytes_max),
            find_method=lambda service, method: self._methods.find(service, method),
            services_text=lambda: services_text(self._offers, self.statistics(), self.settings),
            stopping=self._stopping,
            token_fits=lambda token: authenticator is None or authenticator.accepts(token),
            json_names=self.settings.json_names,
            pages=self._pages,
            unsent_bytes_max=self.settings.unsent_bytes_max,
            calls_max=self.settings.calls_per_connection_max,
            services=lambda: self._offers,
            stream_buffer_bytes_max=self.settings.stream_buffer_bytes_max,
            not_ready=self._not_ready,
        )

    # -- services -----------------------------------------------------------------------

    def add_service(
        self,
        implementation: object,
        descriptor: ServiceDescriptor | None = None,
        *,
        inline: bool | Iterable[str] = False,
    ) -> None:
        """Serve a protobuf service. A server with one process may already be running.

        Args:
            implementation: an object or a mapping with a handler for each method, named as in the
                `.proto` file or in snake_case. Handlers take `(request)` or
                `(request, controller)`.
            descriptor: the service's descriptor. A subclass of `libevrpc.service_base` needs none.
            inline: True, or the names of some methods, to run the handlers on the loop thread. They
                must not block. Compressed requests still go to a worker.

        Raises:
            UsageError: the descriptor or a handler is missing, or the service is already served.
        """
        if descriptor is None:
            descriptor = getattr(implementation, "DESCRIPTOR", None)
        if not isinstance(descriptor, ServiceDescriptor):
            raise UsageError(
                "add_service needs the service's descriptor, such as"
                ' echo_pb2.DESCRIPTOR.services_by_name["EchoService"];'
                " for a typed service or a plain object, use add_object"
            )
        entries = service_entries(descriptor, implementation, inline=inline, json=self._json)
        self._add_with_hooks(implementation, [(descriptor.full_name, descriptor, entries)])

    @property
    def _json(self) -> JsonRules:
        return JsonRules(
            camel_case=self.settings.json_names == "camel",
            refuse_unknown=self.settings.json_unknown == "refuse",
        )

    def add_object(
        self,
        target: object,
        name: str | type | None = None,
        *,
        inline: bool | Iterable[str] = False,
        methods: Iterable[str] | None = None,
    ) -> None:
        """Serve a typed service, or the public methods of a plain object.

        Args:
            target: the object. A parameter named `controller` receives the `ServerController`.
            name: the service name; by default that of the typed service or the class. If the object
                implements a typed service without inheriting from it, pass that class.
            inline: the methods to run on the loop thread, as in `add_service`.
            methods: the names of other callables to serve, such as a function stored in an
                attribute. Without this argument, such attributes are skipped with a warning.

        Raises:
            UsageError: the object has no public method, a typed service has an unsupported
                annotation, or the name is already served.
        """
        services = object_services(target, name, inline=inline, methods=methods)
        self._add_with_hooks(target, [(offer.name, offer, entries) for offer, entries in services])

    def _add_with_hooks(
        self, target: object, services: list[tuple[str, Offer, list[MethodEntry]]]
    ) -> None:
        """Serve the services of one object; in a running server, after its start hooks."""
        hooks = self._hooks.of(target)
        for name, _, _ in services:
            if name in self._offers:  # before a hook runs, or another of them is served
                raise UsageError(f"service {name!r} is served already")
        serves = self._shut_down is not None and self.settings.processes == 1
        if hooks and serves:
            self._hooks.start(self._threads.wait_for, hooks)
        for each in services:
            self._add(*each)
        if hooks and not serves:
            self._hooks.add(hooks)

    def _add(self, name: str, offer: Offer | None, entries: list[MethodEntry]) -> None:
        """Serve the methods of a service; without an `offer`, no registry or page names it."""
        if self._addresses and self.settings.processes > 1:
            raise UsageError(
                f"the processes are forked already: add {name} before start() or `with`"
            )
        self._policy.check_methods(entries)
        if self._addresses:
            self._policy.check_services(entries, self._methods.by_name.values())
        for entry in entries:
            self._policy.apply(entry)
        with self._change_lock:
            if name in self._leaving:
                raise UsageError(f"service {name!r} is being removed; wait for remove_service")
            if self._shut_down is not None and any(entry.is_async for entry in entries):
                self._threads.start_runner()
            offers = self._offers if offer is None else {**self._offers, name: offer}
            methods = self._methods.with_entries(entries)
            others = self._methods.by_name.values()
            self._policy.assign_rules(entries, others, running=bool(self._addresses))
            self._publish(methods, offers)

    def remove_service(self, name: str) -> None:
        """Stop serving a service; its calls in flight are finished.

        With a registry, the service is withdrawn there first, and served until its clients have
        moved on, for 2 s at most. Later calls are refused so that clients repeat them elsewhere.

        Raises:
            UsageError: it is not served.
        """
        with self._change_lock:
            if name not in self._offers:
                known = ", ".join(self._offers) or "none"
                raise UsageError(f"service {name!r} is not served; services: {known}")
            offers = {key: value for key, value in self._offers.items() if key != name}
            registered = self._registration is not None and not self._stopping()
            self._publish(self._methods if registered else self._methods.without(name), offers)
            entries = [each for each in self._methods.by_name.values() if each.service == name]
            if not registered:
                return
            self._leaving.add(name)
        try:
            if not self._must_not_block():
                calls = partial(_calls_of, entries)
                wait_until_idle(calls, _WITHDRAW_MAX_S, _WITHDRAW_QUIET_S)
        finally:
            with self._change_lock:
                self._leaving.remove(name)
                self._serve_methods(self._methods.without(name, _REDIRECT_S))

    def _must_not_block(self) -> bool:
        asyncio = sys.modules.get("asyncio")
        return on_any_loop() or bool(asyncio and asyncio._get_running_loop())  # noqa: SLF001

    def _publish(self, methods: MethodTable, offers: dict[str, Offer]) -> None:
        self._offers = offers
        self._serve_methods(methods)
        self._announce()

    def _serve_methods(self, methods: MethodTable) -> None:
        self._methods = methods
        for thread in self._threads.pool:
            thread.calls.methods = methods  # one store: a loop sees the old table or the new one

    def announce(
        self,
        *,
        weight: float | None = None,
        tags: str | Sequence[str] | None = None,
        limit: int | None = None,
    ) -> None:
        """Update this server's entry in the registry. Omitted arguments keep their values.

        Args:
            weight: the share of the load relative to other servers, from 0.01 to 65.
            tags: labels by which clients may prefer the server.
            limit: the most calls that one client may have in flight here, or 0 for no limit.

        Raises:
            ConfigError: a value is out of its range.
        """
        with self._change_lock:
            given = {"weight": weight, "tags": tags, "limit": limit}
            self.settings = adjusted(self.settings, given)
            self._announce()

    def _announce(self) -> None:
        """Update the registry. Under the lock, so that the last change is sent last."""
        if self._registration is not None:
            self._registration.update(self._offers, self._standing())
        if self._group is not None:
            self._group.update(self._state())

    def _announce_now(self) -> None:
        with self._change_lock:
            self._announce()

    @property
    def pages(self) -> Pages:
        """The server's HTTP pages. With several processes, add pages before the start."""
        return self._pages

    # -- steering -----------------------------------------------------------------------

    def drain(self, *, force: bool = False, wait_s: float = 0.0) -> bool:
        """Direct clients to other servers until `resume`. Calls that still arrive are answered.

        `drain`, `resume`, `set_weight` and `set_share` block while they write to the disk and the
        registries. They apply to all processes, and survive a restart if the address is fixed.

        Args:
            force: drain even if this is the last server of a service, or there is no registry.
            wait_s: wait up to this long until no call is running and none has arrived for a second.

        Returns:
            False if there were still calls after `wait_s`.

        Raises:
            RpcError: with `FAILED_PRECONDITION` if `force` is needed, or a registry cannot store
                the state.
        """

        def calls() -> tuple[int, int]:
            state = self._steering.steer(SteerRequest())
            return max(0, state.in_flight - (running_call() is not None)), state.calls

        self._steering.steer(SteerRequest(command="drain", force=force))
        return not wait_s or wait_until_idle(calls, wait_s)

    def resume(self, *, reset: bool = False) -> None:
        """End a `drain`. With `reset`, also undo `set_weight` and `set_share`."""
        self._steering.steer(SteerRequest(command="resume", reset=reset))

    def set_weight(self, weight: float | None) -> None:
        """Override the `weight` setting, or restore it if the argument is None.

        Raises:
            ConfigError: the weight is not between 0.01 and 65.
            RpcError: with `FAILED_PRECONDITION` if there is no registry, or it has no weights.
        """
        self._override("weight", adjusted(self.settings, {"weight": weight}).weight, weight is None)

    def set_share(self, percent: float | None) -> None:
        """Override the `share_percent` setting, in the same way as `set_weight`."""
        checked = adjusted(self.settings, {"share_percent": percent}).share_percent
        self._override("share", checked, percent is None)

    def _override(self, command: str, value: float, reset: bool) -> None:
        self._steering.steer(SteerRequest(command=command, value=value, reset=reset))

    def set_ready(self, ready: bool) -> None:
        """Set the readiness. An unready server leaves its registries and fails readiness probes.

        This does not block or survive a restart. In a child process it affects only that child.
        """
        self._ready_calls += 1
        self._readiness.set(bool(ready))
        if self._group is not None:  # a child may have changed its own since
            self._announce_now()

    def _as_steered(self) -> SteeredServer:
        def services() -> list[str]:  # the parent of processes does not run the check
            ready = self._readiness.wanted if self._group else self._readiness.ready
            return list(self._offers) if self._addresses and ready else []

        return SteeredServer(
            lambda: self.settings,
            self.statistics,
            lambda: self._readiness.ready,
            services,
            self._registered,
            self._announce_now,
        )

    def _registered(self) -> set[str]:
        """Return the addresses under which the processes of this server register."""
        advertise, processes = self.settings.advertise, self.settings.processes
        own = self._addresses[:1] if processes == 1 else self.process_addresses
        if advertise:
            each = (self._ports.of_process(number + 1)[1] for number in range(processes))
            own = (advertise,) if processes == 1 else tuple(each)
        return {parse_endpoint(address).address for address in own}

    def _standing(self) -> Standing:
        overrides = self._steering.overrides
        return Standing(overrides.over(self.settings), overrides.drained, self._readiness.ready)

    def _not_ready(self) -> str:
        """Return why the server is not ready; empty: it is."""
        if self._stopping():
            return "stopping"
        if self._steering.overrides.drained:
            return "drained"
        return "" if self._readiness.ready else "not ready"

    # -- start and stop -----------------------------------------------------------------

    @property
    def addresses(self) -> tuple[str, ...]:
        """The addresses that the server listens on, with their ports; empty before `start`."""
        return self._addresses

    @property
    def address(self) -> str:
        """The first address that the server listens on.

        Raises:
            UsageError: the server has not started.
        """
        if not self._addresses:
            raise UsageError("the server has no address before start()")
        return self._addresses[0]

    @property
    def process_addresses(self) -> tuple[str, ...]:
        """The individual address of each serving process; empty if there is only one process."""
        return () if self._group is None else self._group.addresses()

    def start(self) -> None:
        """Start serving in the background, and return once connections are accepted.

        Raises:
            ConfigError: an address cannot be bound or advertised, an `allow` rule seems to misspell
                a service, or one of several processes cannot start.
            UsageError: the server was started before, or would have to fork while threads run.
            Exception: a start hook raised this exception. The server then counts as stopped.
        """
        self._check_start()
        if self.settings.processes > 1:
            self._start_processes()
        else:
            self._start_hooks()  # first: until then, a refused connection sends clients elsewhere
            with self._stopping_hooks_on_error():
                sockets = self._ports.open(self._adapters)
                self._prepare_registration(sockets, self.settings.advertise)
                self._addresses = bound_addresses(sockets)
                self._serve(sockets)
        log.info("listening on %s", " ".join(self._addresses))

    def _check_start(self) -> None:
        if self._addresses or self._stopped.is_set():
            raise UsageError("start() is for a server that was never started")
        self._policy.check_services(self._methods.by_name.values())

    def _start_hooks(self) -> None:
        with self._stopping_hooks_on_error():
            self._hooks.start(self._threads.wait_for)

    @contextlib.contextmanager
    def _stopping_hooks_on_error(self) -> Iterator[None]:
        """Stop a server that cannot start, if it has hooks; another one may be started again."""
        try:
            yield
        except BaseException:
            runner = self._threads.runner
            if self._hooks.have_run and not (runner and runner.is_current()):  # see `__aenter__`
                self.stop(0.0)
            raise

    def _stop_hooks(self) -> None:
        self._hooks.stop(self._threads.wait_for)

    def _prepare_registration(self, sockets: Sockets, advertise: str) -> None:
        """Make the registration of the first address; close the sockets if that fails."""
        try:
            if self.settings.registry:
                first = [sock for sock, endpoint in sockets if endpoint is sockets[0][1]]
                loopback = all(is_loopback(bound_host(sock)) for sock in first)
                with self.settings.located("registry"):
                    self._registration = Registration(
                        adjusted(self.settings, {"advertise": advertise}),
                        bound_addresses(sockets)[0],
                        self.statistics,
                        lambda: read_totals(self._threads.pool, self._methods),
                        loopback=loopback,
                    )
        except BaseException:
            for each in sockets:
                unbind(*each)
            raise

    def _serve(self, sockets: Sockets, common: SharedPort | None = None) -> None:
        """Start the threads of this process, and register."""
        _servers.add(self)
        self._shut_down = self._stop
        self._threads.start(sockets, common, self._methods, self._adapters)
        if self._registration is not None:
            with self._change_lock:
                self._registration.start(self._offers, self._standing())
        self._readiness.start(self.settings.ready_check_s, self._threads.wait_for)

    def after_fork(self) -> None:
        """Leave the server to the parent process. In a forked child, where it counts as stopped.

        Not for users.
        """
        self._threads.abandon()
        if self._group is not None:
            self._group.abandon()
        self._registration = self._group = self._shut_down = None
        self._change_lock = threading.Lock()  # its holder may be in the parent
        self._steering.after_fork()
        self._stop_now = threading.Event()
        self._stopped = InterruptibleEvent()
        self._stopped.set()

    def wait(self, timeout_s: float | None = None) -> bool:
        """Block until the server has stopped; return False if `timeout_s` expires first."""
        return self._stopped.wait(timeout_s)

    def stop(self, drain_s: float | None = None) -> None:
        """Leave the registry, refuse new calls, finish the running ones and disconnect.

        Repeated calls are harmless. If a handler calls `stop`, the server does not wait for that
        handler, and its client finds the connection closed.

        Args:
            drain_s: cancel running calls after this many seconds; by default the `drain_s` setting.

        Raises:
            UsageError: the caller is a loop thread, which would have to wait for itself.
        """
        if sys.is_finalizing():  # the server's threads no longer run, so they cannot be waited for
            return
        thread = threading.get_ident()
        if IN_STOP_HOOK.get() is self._hooks or thread in self._threads_in_stop:
            return  # a stop hook, or a signal handler during a stop, would wait for itself
        if on_any_loop():
            raise UsageError("stop() waits for the loops: call it on another thread")
        runner = self._threads.runner
        if runner and runner.is_current() and not self._stopped.is_set():
            raise UsageError("stop() waits for the async handlers: await server.stop_async()")
        self._policy.callbacks.excuse_caller()
        self._threads_in_stop.add(thread)
        try:
            self._stop_or_wait(drain_s)
        finally:
            self._threads_in_stop.discard(thread)

    def _stop_or_wait(self, drain_s: float | None) -> None:
        with self._change_lock:
            shut_down, self._shut_down = self._shut_down, None
            stopping = self._stopping()
            if self._drain_s is None:
                self._drain_s = self.settings.drain_s if drain_s is None else drain_s
        if shut_down is not None:
            try:
                shut_down(self._drain_s)
            finally:
                self._stopped.set()
        elif stopping:  # by another thread
            self._stopped.wait()
        else:
            if self._hooks.have_run and not self._stopped.is_set():  # its start has failed
                self._threads.stop(0.0, self._stop_now, self._stop_hooks)
            self._stopped.set()

    @property
    def stopping(self) -> bool:
        """Whether `stop` has been called, or `run` has received a signal."""
        return self._stopping() or self._hooks.interrupted

    def _stopping(self) -> bool:
        return self._drain_s is not None

    def _abort(self) -> None:
        """Let a stop end at once, without its hooks."""
        self._hooks.abandoned.set()
        self._stop_now.set()
        self._hooks.interrupt(again=True)

    def _stop(self, drain_s: float) -> None:
        self._readiness.stop()
        if self._registration is not None:
            self._registration.withdraw()
        self._threads.stop(drain_s, self._stop_now, self._stop_hooks)
        log.info("stopped")

    def run(self, *, started: Callable[[], object] | None = None) -> None:
        """Start, serve until SIGTERM or SIGINT, then finish the running calls and stop.

        Call it on the main thread. A second signal stops at once. The handlers of both signals are
        restored at the end. It also returns once another thread or a handler stops the server.

        Args:
            started: called once the server serves and the signals are handled.

        Raises:
            EvrpcError: the server has stopped itself, since it cannot replace its processes.
        """
        with StopSignals(self._abort, on_first=self._hooks.interrupt) as signals:
            if not self._addresses:
                with contextlib.suppress(StartInterrupted):
                    self.start()
            try:
                if started is not None and not signals.received:
                    started()
                signals.wait(self._stopping)
            finally:
                log.info("stopping")
                self.stop()
        if self._group is not None and self._group.failure:
            raise EvrpcError(self._group.failure)

    async def run_async(self) -> None:
        """Serve like `run` on the current asyncio loop, which runs the async handlers and hooks.

        If the task is cancelled, the server drains and stops too.
        """
        import asyncio

        def on_first() -> None:
            self._hooks.interrupt()
            loop.call_soon_threadsafe(cancel_hook)

        def cancel_hook() -> None:
            if task is not None and not (self._addresses or self._stopping()):
                task.cancel()

        task, loop = asyncio.current_task(), asyncio.get_running_loop()
        with StopSignals(self._abort, on_first=on_first, waits=False) as signals:
            try:
                if not self._addresses:
                    await self.__aenter__()
            except StartInterrupted:
                pass
            except asyncio.CancelledError:
                if task is None or not signals.received or task.uncancel():
                    raise
            try:
                # As in uvicorn: a signal that another thread gets does not wake the loop.
                while not (signals.received or self._stopping()):
                    await asyncio.sleep(_SIGNAL_CHECK_S)
            finally:
                log.info("stopping")
                await self.stop_async()

    def __enter__(self) -> RpcServer:
        self.start()
        return self

    def __exit__(self, kind: object, value: object, trace: object) -> None:
        self.stop()

    async def __aenter__(self) -> Self:
        """Start; the async handlers run on the running asyncio loop."""
        import asyncio

        if self.settings.processes > 1:
            raise UsageError("a running asyncio loop cannot be forked: use run() with processes")
        self._check_start()
        self._threads.start_runner(asyncio.get_running_loop())
        try:
            await self._hooks.start_async()
            self.start()
        except BaseException:
            if self._hooks.have_run:
                await self.stop_async(0.0)
            raise
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self.stop_async()

    async def stop_async(self, drain_s: float | None = None) -> None:
        """Stop like `stop`, from a coroutine. The server stops even if the task is cancelled."""
        from libevrpc.net.asyncio_bridge import Waiter

        def stop() -> None:
            try:
                self.stop(drain_s)
            finally:
                waiter.wake()

        # Not by the loop's executor: an own loop waits for that at its end, within this `stop`.
        waiter, context = Waiter(), contextvars.copy_context()
        threading.Thread(target=context.run, args=(stop,), name="libevrpc-stop").start()
        await waiter

    def statistics(self) -> ServerStatistics:
        """Return a snapshot of the counters. A parent process returns the sum of its children."""
        if self._group is not None:
            return self._group.figures().counts
        return self._threads.statistics(self._methods)

    # -- several processes --------------------------------------------------------------

    def _start_processes(self) -> None:
        """Open the common sockets and fork the processes that serve them."""
        from libevrpc.server.processes.child import ChildServer
        from libevrpc.server.processes.fork_server import require_one_thread
        from libevrpc.server.processes.group import ProcessGroup

        size = self.settings.processes
        require_one_thread(size)
        with self.settings.located("listen"):
            self._ports.of_process(size)
        common = SharedPort(self._ports.open(self._adapters), size)
        self._addresses = bound_addresses(common.sockets)
        child = ChildServer(
            start_hooks=self._start_hooks,
            interrupt_hooks=self._hooks.interrupt,
            start=partial(self._start_child, common),
            apply=self._apply,
            stop=self.stop,
            wait=self.wait,
            figures=self._own_pages.figures,
            families=self._own_pages.families,
            exit_s=_EXIT_S + _STOP_HOOKS_S * self._hooks.has_stop_hooks,
            abort=self._abort,
            stop_drain_s=lambda: self._drain_s,
            ended=lambda number: common.leave(number - 1),
            release=common.close,
            steering=self._steering,
        )
        try:
            try:
                times_s = self.settings.process_timeout_s, self.settings.drain_s + child.exit_s
                self._group = ProcessGroup(size, child, self._state(), *times_s)
            finally:  # after the fork: neither is for the children's copy of this server
                self._shut_down = partial(self._stop_processes, common)
                _servers.add(self)
            self._group.start(lambda: self._hooks.interrupted)
        except BaseException:
            self.stop(0.0)
            raise

    def _start_child(self, common: SharedPort, number: int, parent: Parent) -> str:
        """Serve the common sockets and an own one; return the address of that. In a child."""
        endpoint, advertise = self._ports.of_process(number)
        sockets = self._ports.bind([endpoint], self._adapters, own=True)
        self._prepare_registration(sockets, advertise)
        common.index = number - 1
        ports = [port_of(sock) for sock, _ in sockets]
        self._own_pages.child = ChildPlace(
            number, bound_addresses(sockets)[0], ports, parent.gather
        )
        self._serve(sockets, common)
        return bound_addresses(sockets)[0]

    def _stop_processes(self, common: SharedPort, drain_s: float) -> None:
        for each in common.sockets:
            unbind(*each)
        if self._group is not None:
            self._group.stop(drain_s, self._stop_now)

    def _state(self) -> dict[str, Any]:
        """Return what the parent can change after the fork."""
        announced = {name: getattr(self.settings, name) for name in ("weight", "tags", "limit")}
        return {
            "services": list(self._offers),
            "announced": announced,
            "overrides": astuple(self._steering.overrides),
            "ready": (self._readiness.wanted, self._ready_calls),
        }

    def _apply(self, state: dict[str, Any]) -> None:
        """Take over what has changed in the `_state` of the parent. In a child."""
        before, self._applied = self._applied, state
        self._steering.overrides = Overrides(*state["overrides"])
        if state["ready"] != before.get("ready"):
            self._readiness.wanted = state["ready"][0]
        self.announce(**state["announced"] if state["announced"] != before.get("announced") else {})
        for name in set(self._offers) - set(state["services"]):
            self.remove_service(name)


def _calls_of(entries: list[MethodEntry]) -> tuple[int, int]:
    """Count the calls of methods for `wait_until_idle`; those that run need no waiting for."""
    return 0, sum(each.calls for each in entries)
