"""The functions that `install` puts in the place of grpcio's server factories and credentials.

Each gets grpcio's own function first. A server learns only from `add_secure_port` that a port needs
grpcio, as for ALTS. It then serves that port by a second server, with the same handlers.
"""

import asyncio
import threading
import weakref
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import Executor
from functools import cache, partial
from operator import methodcaller
from typing import Any

import grpc

from libevrpc.clock import monotonic_s
from libevrpc.config.derived import tls_mode
from libevrpc.config.loading import CONFIG_VARIABLE, load_settings
from libevrpc.config.server_settings import ServerSettings
from libevrpc.errors import ConfigError
from libevrpc.grpc.installation import log_left_to_grpcio, warn_of_skipped_agents
from libevrpc.grpc.options import Options, UnservedError, require_real_threads, with_hard_limit
from libevrpc.grpc.serving import aio_servers, credentials, servers
from libevrpc.grpc.serving.host import Host, ServerBase
from libevrpc.grpc.serving.methods import Handler
from libevrpc.grpc.serving.ports import require_served_port

Original = Callable[..., Any]

# -- credentials ----------------------------------------------------------------------------------

_makers: weakref.WeakKeyDictionary[object, Callable[[], Any]] = weakref.WeakKeyDictionary()
"""For each credentials object of grpcio, the function that makes its counterpart. The program gets
grpcio's object, which any server that is left to grpcio can use."""


def _remembered(theirs: object, make_ours: Callable[[], object]) -> Any:
    _makers[theirs] = make_ours
    return theirs


def _ours(theirs: Any) -> Any:
    """Return the counterpart of grpcio's credentials, or of its certificate configuration.

    Raises:
        UnservedError: there is none.
    """
    if isinstance(theirs, credentials.ServerCredentials):
        return theirs
    if not isinstance(theirs, grpc.ServerCredentials | grpc.ServerCertificateConfiguration):
        raise UnservedError(f"{type(theirs).__name__} is not a kind of credentials")
    if theirs not in _makers:
        raise UnservedError("its credentials are for ALTS or xDS, or were made before install()")
    try:
        return _makers[theirs]()
    except (ValueError, TypeError) as error:
        raise UnservedError(str(error)) from None


def ssl_server_credentials(
    original: Original,
    private_key_certificate_chain_pairs: credentials.KeyPairs,
    root_certificates: bytes | None = None,
    require_client_auth: bool = False,
) -> Any:
    """Return what grpcio's function does, and remember the arguments."""
    given = list(private_key_certificate_chain_pairs or ()), root_certificates, require_client_auth
    return _remembered(original(*given), partial(credentials.ssl_server_credentials, *given))


def ssl_server_certificate_configuration(
    original: Original,
    private_key_certificate_chain_pairs: credentials.KeyPairs,
    root_certificates: bytes | None = None,
) -> Any:
    """Return what grpcio's function does, and remember the arguments."""
    given = list(private_key_certificate_chain_pairs or ()), root_certificates
    make_ours = partial(credentials.ssl_server_certificate_configuration, *given)
    return _remembered(original(*given), cache(make_ours))  # a fetcher may return it many times


def dynamic_ssl_server_credentials(
    original: Original,
    initial_certificate_configuration: Any,
    certificate_configuration_fetcher: Callable[[], Any],
    require_client_authentication: bool = False,
) -> Any:
    """Return what grpcio's function does, and remember the arguments."""
    initial = initial_certificate_configuration
    theirs = original(initial, certificate_configuration_fetcher, require_client_authentication)

    def fetch() -> Any:
        fetched = certificate_configuration_fetcher()
        return None if fetched is None else _ours(fetched)

    def make_ours() -> credentials.ServerCredentials:
        checks_clients = require_client_authentication
        return credentials.dynamic_ssl_server_credentials(_ours(initial), fetch, checks_clients)

    return _remembered(theirs, make_ours)


def local_server_credentials(
    original: Original,
    local_connect_type: grpc.LocalConnectionType = grpc.LocalConnectionType.LOCAL_TCP,
) -> Any:
    """Return what grpcio's function does, and remember the argument."""
    make_ours = partial(credentials.local_server_credentials, local_connect_type)
    return _remembered(original(local_connect_type), make_ours)


def insecure_server_credentials(original: Original) -> Any:
    """Return what grpcio's function does, and remember that it means plaintext."""
    return _remembered(original(), credentials.insecure_server_credentials)


# -- servers --------------------------------------------------------------------------------------


def server(
    original: Original,
    thread_pool: Executor,
    handlers: Iterable[grpc.GenericRpcHandler] | None = None,
    interceptors: Iterable[Any] | None = None,
    options: Options | None = None,
    maximum_concurrent_rpcs: int | None = None,
    compression: grpc.Compression | None = None,
    xds: bool = False,
) -> Any:
    """Return what `grpc.server` does."""
    lists = tuple(handlers or ()), tuple(interceptors or ()), tuple(options or ())
    given = thread_pool, *lists, maximum_concurrent_rpcs, compression
    if xds:
        _leave_to_grpcio("a server", "it is configured by xDS")
        return original(*given, xds)
    return _made(Server, original, given, on_loop=False)


def aio_server(
    original: Original,
    migration_thread_pool: Executor | None = None,
    handlers: Iterable[grpc.GenericRpcHandler] | None = None,
    interceptors: Iterable[Any] | None = None,
    options: Options | None = None,
    maximum_concurrent_rpcs: int | None = None,
    compression: grpc.Compression | None = None,
) -> Any:
    """Return what `grpc.aio.server` does."""
    lists = tuple(handlers or ()), tuple(interceptors or ()), tuple(options or ())
    given = migration_thread_pool, *lists, maximum_concurrent_rpcs, compression
    return _made(AioServer, original, given, on_loop=True)


def _made(kind: type[_Paired], original: Original, given: tuple[Any, ...], on_loop: bool) -> Any:
    pool, handlers, interceptors, options, limit, compression = given
    try:
        require_real_threads()
        host = Host(
            pool,
            interceptors,
            with_hard_limit(options),
            limit,
            compression,
            {},
            on_loop=on_loop,
            is_installed=True,
        )
    except UnservedError as error:
        _leave_to_grpcio("a server", error)
        return original(*given)
    warn_of_skipped_agents()
    host.add_generic(handlers)
    made = kind(host)
    made.make_theirs = partial(original, *given)
    return made


def _leave_to_grpcio(what: str, reason: object) -> None:
    """Log that grpcio serves a server or a port.

    Raises:
        ConfigError: the settings ask for a protection that grpcio would not apply.
    """
    settings = load_settings(ServerSettings)
    if settings.token_file or settings.allow or tls_mode(settings) != "off":
        raise ConfigError(
            f"only grpcio can serve {what} ({reason}), and it would ignore the tokens, TLS and"
            f" access rules of the LIBEVRPC_SERVER_* variables and the file of {CONFIG_VARIABLE}"
        )
    log_left_to_grpcio(what, reason)


class _Paired(ServerBase):
    """Adds a server of grpcio for the ports that libevrpc cannot serve.

    Attributes:
        make_theirs: returns that server.
        theirs: that server, once a port needs it.
    """

    make_theirs: Callable[[], Any]

    def __init__(self, host: Host) -> None:
        super().__init__(host)
        self.theirs: Any = None
        self._additions: list[Callable[[Any], object]] = []  # the handlers, for that server

    def add_generic_rpc_handlers(
        self, generic_rpc_handlers: Iterable[grpc.GenericRpcHandler]
    ) -> None:
        """See `ServerBase`."""
        handlers = tuple(generic_rpc_handlers)
        super().add_generic_rpc_handlers(handlers)
        self._add_to_theirs(methodcaller("add_generic_rpc_handlers", handlers))

    def add_registered_method_handlers(
        self, service_name: str, method_handlers: Mapping[str, Handler]
    ) -> None:
        """See `ServerBase`."""
        super().add_registered_method_handlers(service_name, method_handlers)
        given = service_name, dict(method_handlers)
        self._add_to_theirs(methodcaller("add_registered_method_handlers", *given))

    def _add_to_theirs(self, addition: Callable[[Any], object]) -> None:
        if self.theirs is None:
            self._additions.append(addition)
        else:
            addition(self.theirs)

    def add_insecure_port(self, address: str) -> int:
        """See `ServerBase`."""
        return self.add_secure_port(address, grpc.insecure_server_credentials())

    def add_secure_port(self, address: str | bytes, server_credentials: object) -> int:
        """See `ServerBase`."""
        address = address.decode() if isinstance(address, bytes) else address
        try:
            ours = _ours(server_credentials)
            require_served_port(address, ours)
        except UnservedError as error:
            _leave_to_grpcio(f"the port {address!r}", error)
            return int(self._their_server().add_secure_port(address, server_credentials))
        return super().add_secure_port(address, ours)

    def _their_server(self) -> Any:
        if self.theirs is None:
            self.theirs = self.make_theirs()
            for addition in self._additions:
                addition(self.theirs)
        return self.theirs


class Server(_Paired, servers.Server):
    """Implements `grpc.Server` for a program that has called `grpc.server`."""

    def start(self) -> None:
        """See `servers.Server`."""
        super().start()
        if self.theirs is not None:
            self.theirs.start()

    def stop(self, grace: float | None) -> threading.Event:
        """See `servers.Server`."""
        if self.theirs is None:
            return super().stop(grace)
        events = self.theirs.stop(grace), super().stop(grace)
        both = threading.Event()

        def wait_for_both() -> None:
            for each in events:
                each.wait()
            both.set()

        if grace is None:
            wait_for_both()
        else:
            threading.Thread(target=wait_for_both, name="libevrpc-stop", daemon=True).start()
        return both

    def wait_for_termination(self, timeout: float | None = None) -> bool:
        """See `servers.Server`."""
        until_s = monotonic_s() + (timeout or 0.0)
        timed_out = super().wait_for_termination(timeout)
        if timed_out or self.theirs is None:
            return timed_out
        left_s = None if timeout is None else max(0.0, until_s - monotonic_s())
        return bool(self.theirs.wait_for_termination(left_s))


class AioServer(_Paired, aio_servers.Server):
    """Implements `grpc.aio.Server` for a program that has called `grpc.aio.server`."""

    async def start(self) -> None:
        """See `aio_servers.Server`."""
        await super().start()
        if self.theirs is not None:
            await self.theirs.start()

    async def stop(self, grace: float | None) -> None:
        """See `aio_servers.Server`."""
        if self.theirs is None:
            await super().stop(grace)
        else:
            await asyncio.gather(super().stop(grace), self.theirs.stop(grace))

    async def wait_for_termination(self, timeout: float | None = None) -> bool:
        """See `aio_servers.Server`."""
        until_s = monotonic_s() + (timeout or 0.0)
        timed_out = await super().wait_for_termination(timeout)
        if timed_out or self.theirs is None:
            return timed_out
        left_s = None if timeout is None else max(0.0, until_s - monotonic_s())
        return bool(await self.theirs.wait_for_termination(left_s))
