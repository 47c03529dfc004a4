"""The functions that `install` puts in the place of grpcio's channel factories.

Each gets grpcio's own function first, and calls it for a channel that only grpcio can serve.
"""

import re
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from libevrpc.balancing.base import Balancer
from libevrpc.balancing.state import EndpointState
from libevrpc.errors import ConfigError
from libevrpc.grpc import private
from libevrpc.grpc.calling import aio_channels, channels
from libevrpc.grpc.calling.client import ChannelClient
from libevrpc.grpc.calling.credentials import ChannelCredentials, secure_credentials
from libevrpc.grpc.calling.options import ChannelOptions, our_target
from libevrpc.grpc.installation import log_left_to_grpcio, warn_of_skipped_agents
from libevrpc.grpc.options import Options, UnservedError, require_real_threads, with_hard_limit
from libevrpc.registry.targets import parse_target

Original = Callable[..., Any]

_OWN_TARGET = re.compile(r"(center|list|zk|etcd|consul|file|lars)://|dns://[^/]+$")
"""grpcio cannot read these targets. Programs give it `http://` by mistake, and expect its error."""
_GRPCIO_DEFAULTS = (("grpc.max_send_message_length", -1),)
_FOR_ANY_SERVER = {
    "wire": "grpc",
    "token_file": "",
    "pass_metadata": (),
    "compress": "none",
    "checksum": False,
    "tls": "auto",
    "tls_dns_identity": "name",
    **dict.fromkeys(("tls_ca_file", "tls_cert_file", "tls_key_file"), ""),
}
"""The settings of a channel whose target is in grpcio's syntax. It may belong to any library, and
lead to a foreign server, which must not get the cluster's token, and lacks the cluster's TLS."""


def insecure_channel(
    original: Original, target: str, options: Options | None = None, compression: Any = None
) -> Any:
    """Return what `grpc.insecure_channel` does."""
    options = _listed(options)
    client = _client(target, None, options, compression)
    return original(target, options, compression) if client is None else channels.Channel(client)


def secure_channel(
    original: Original,
    target: str,
    credentials: Any,
    options: Options | None = None,
    compression: Any = None,
) -> Any:
    """Return what `grpc.secure_channel` does."""
    options = _listed(options)
    client = _client(target, _reader_of(credentials), options, compression)
    if client is None:
        return original(target, credentials, options, compression)
    return channels.Channel(client)


def aio_insecure_channel(
    original: Original,
    target: str,
    options: Options | None = None,
    compression: Any = None,
    interceptors: Sequence[Any] | None = None,
) -> Any:
    """Return what `grpc.aio.insecure_channel` does."""
    options = _listed(options)
    client = _client(target, None, options, compression)
    if client is None:
        return original(target, options, compression, interceptors)
    return aio_channels.Channel(client, interceptors)


def aio_secure_channel(
    original: Original,
    target: str,
    credentials: Any,
    options: Options | None = None,
    compression: Any = None,
    interceptors: Sequence[Any] | None = None,
) -> Any:
    """Return what `grpc.aio.secure_channel` does."""
    options = _listed(options)
    client = _client(target, _reader_of(credentials), options, compression)
    if client is None:
        return original(target, credentials, options, compression, interceptors)
    return aio_channels.Channel(client, interceptors)


def _reader_of(credentials: Any) -> Callable[[], ChannelCredentials] | None:
    """Return the function that reads the credentials of a channel; None if they ask for no TLS."""
    if list(private.credentials_parts(credentials)) == [private.INSECURE]:
        return None
    return partial(secure_credentials, credentials)


def _listed(options: Options | None) -> Options | None:
    """Return options that can be read twice."""
    return None if options is None else tuple(options)


def _client(
    target: Any,
    read_credentials: Callable[[], ChannelCredentials] | None,
    options: Options | None,
    compression: Any,
) -> ChannelClient | None:
    """Return the client of a channel, or log why grpcio has to serve it and return None."""
    target = target.decode() if isinstance(target, bytes) else target
    is_own = isinstance(target, str) and _OWN_TARGET.match(target) is not None
    try:
        require_real_threads()
        credentials = None if read_credentials is None else read_credentials()
        is_secure = credentials is not None and not credentials.local
        read = ChannelOptions([*with_hard_limit(options), *_GRPCIO_DEFAULTS], is_secure)
        settings = {} if is_own else _settings_like_grpcio(target, read)
        client = ChannelClient(target, credentials, read, compression, settings, is_installed=True)
    except UnservedError as error:
        if is_own:
            raise
        shown = re.sub(r"^(\w+://)?.*@", r"\1", str(target))  # without a user's password
        log_left_to_grpcio(f"the channel to {shown!r}", error)
        return None
    warn_of_skipped_agents()
    return client


def _settings_like_grpcio(target: object, options: ChannelOptions) -> dict[str, Any]:
    """Return the settings for a target in grpcio's syntax, and add the proxy of the environment.

    Raises:
        UnservedError: grpcio has to read the target, or has to balance the calls.
    """
    if not isinstance(target, str) or re.match(r"(?!dns:|unix:|ipv[46]:).*://|.*@", target):
        raise UnservedError("libevrpc cannot read this target")
    try:
        parse_target(our_target(target, balances=False))
    except ConfigError as error:
        raise UnservedError(str(error)) from None
    if options.unknown_policy:
        raise UnservedError(f"libevrpc has no balancing policy {options.unknown_policy}")
    options.use_proxy_variables()
    settings = _FOR_ANY_SERVER | {"tls_server_name": options.settings["tls_server_name"] or ""}
    if target.startswith(("ipv4:", "ipv6:")) and not options.settings.get("balancer"):
        return settings | {"balancer": _PickFirst}
    return settings


class _PickFirst(Balancer):
    """Stays with the first server of the list that works, as gRPC's default policy does."""

    _chosen: EndpointState | None = None

    def choose(self, ready: Sequence[EndpointState], now_s: float) -> EndpointState:
        """See `Balancer`."""
        if self._chosen is None or self._chosen not in ready:
            self._chosen = ready[0]
        return self._chosen
