"""The credentials of channels and calls. They replace grpcio's, whose objects hide their keys."""

from __future__ import annotations

import contextvars
import os
import ssl
import threading
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, NamedTuple, TypeVar

import grpc

from libevrpc.client.drivers import when_over
from libevrpc.client.future import Completion
from libevrpc.client.options import CallOptions
from libevrpc.clock import monotonic_s
from libevrpc.errors import ConfigError, Errno, RpcError, StatusCode, with_article
from libevrpc.grpc.calling.metadata import checked_fields
from libevrpc.net.tls import context_of_pem

Plugin = Callable[[Any, Any], object]
"""A `grpc.AuthMetadataPlugin`: it gets a context, and a callback for its metadata or error."""
_Kind = TypeVar("_Kind")


class CallCredentials(grpc.CallCredentials):
    """Adds metadata to each call. The `*_call_credentials` functions return it."""

    # Immutable. `pairs` is the metadata known in advance; `plugins` add more before each call.

    def __init__(
        self, pairs: tuple[tuple[str, str], ...] = (), plugins: tuple[Plugin, ...] = ()
    ) -> None:
        self.pairs = pairs
        self.plugins = plugins


@dataclass(frozen=True)
class ChannelCredentials(grpc.ChannelCredentials):
    """Describes how a channel protects its connections; see `ssl_channel_credentials`."""

    # With `local` there is no TLS, and the servers must be on this machine. `call` applies to every
    # call of the channel.

    root_certificates: bytes | None = field(default=None, repr=False)
    private_key: bytes | None = field(default=None, repr=False)
    certificate_chain: bytes | None = field(default=None, repr=False)
    local: bool = False
    call: CallCredentials | None = None

    def ssl_context(self, wire: str) -> ssl.SSLContext:
        """Return a new context with these certificates. Not for users.

        Raises:
            ConfigError: one of them is invalid.
        """
        texts = {} if self.root_certificates is None else {"tls_ca_file": self.root_certificates}
        if self.private_key or self.certificate_chain:
            both = self.private_key or b"", self.certificate_chain or b""
            texts["tls_cert_file"] = b"\n".join(both)
        roots = os.environ.get("GRPC_DEFAULT_SSL_ROOTS_FILE_PATH", "")  # unless there is a text
        try:
            return context_of_pem(texts, ssl.PROTOCOL_TLS_CLIENT, tls_ca_file=roots, wire=wire)
        except ValueError as exc:
            raise ConfigError(str(exc)) from None


def ssl_channel_credentials(
    root_certificates: bytes | None = None,
    private_key: bytes | None = None,
    certificate_chain: bytes | None = None,
) -> ChannelCredentials:
    """Return TLS credentials from PEM data. By default, the system's root certificates are used.

    Raises:
        TypeError: an argument is not bytes.
    """
    for each in (root_certificates, private_key, certificate_chain):
        if not isinstance(each, bytes | None):
            raise TypeError(f"certificates and keys must be bytes, not {type(each).__name__}")
    return ChannelCredentials(root_certificates, private_key, certificate_chain)


def local_channel_credentials(local_connect_type: object = None) -> ChannelCredentials:
    """Return credentials without TLS, for loopback addresses and unix sockets alike."""
    return ChannelCredentials(local=True)


def access_token_call_credentials(access_token: str) -> CallCredentials:
    """Return credentials that send `authorization: Bearer TOKEN`."""
    return CallCredentials(pairs=(("authorization", f"Bearer {access_token}"),))


def metadata_call_credentials(metadata_plugin: Plugin, name: str | None = None) -> CallCredentials:
    """Return credentials that ask a `grpc.AuthMetadataPlugin` before each call, on a new thread.

    As with grpcio, it sees the context variables of the caller of this function.
    """
    context = contextvars.copy_context()
    return CallCredentials(plugins=(lambda *given: context.copy().run(metadata_plugin, *given),))


def composite_call_credentials(*call_credentials: CallCredentials) -> CallCredentials:
    """Combine several call credentials into one that sends the metadata of all of them."""
    parts = [require_ours(each, CallCredentials) for each in call_credentials]
    pairs = tuple(pair for each in parts for pair in each.pairs)
    return CallCredentials(pairs, tuple(plugin for each in parts for plugin in each.plugins))


def composite_channel_credentials(
    channel_credentials: ChannelCredentials, *call_credentials: CallCredentials
) -> ChannelCredentials:
    """Combine channel credentials with call credentials that apply to every call."""
    given = require_ours(channel_credentials, ChannelCredentials)
    earlier = () if given.call is None else (given.call,)
    return replace(given, call=composite_call_credentials(*earlier, *call_credentials))


def require_ours(credentials: object, kind: type[_Kind]) -> _Kind:
    """Return credentials of this kind.

    Raises:
        ConfigError: they are grpcio's, or something else.
    """
    if isinstance(credentials, kind):
        return credentials
    if isinstance(credentials, list | tuple):
        raise ConfigError("credentials are a list: if these are options, write options=")
    makers = "ssl_channel_credentials or local_channel_credentials"
    if kind is CallCredentials:
        makers = "access_token_call_credentials or metadata_call_credentials"
    found = with_article(f"{type(credentials).__module__}.{type(credentials).__name__}")
    raise ConfigError(
        f"credentials are {found}: make them with libevrpc.grpc.{makers}, since grpcio's own"
        " objects hide what they hold"
    )


class PluginContext(NamedTuple):
    """The `grpc.AuthMetadataContext` of a call."""

    service_url: str
    method_name: str


def ask_plugins(
    plugins: tuple[Plugin, ...], context: PluginContext, options: CallOptions
) -> Completion[dict[str, str]]:
    """Return the future of the plugins' metadata. The call's deadline ends it, or the client's end.

    The plugins run on a thread of their own, since they may block while they renew a token.
    """
    fields: Completion[dict[str, str]] = Completion()

    def ask(left: tuple[Plugin, ...], pairs: tuple[Any, ...]) -> None:
        def answer(metadata: Any, error: object) -> None:
            if error is None:
                ask(left[1:], (*pairs, *(metadata or ())))
            else:
                refuse(error)

        try:
            if left:
                left[0](context, answer)
            else:
                fields.settle(checked_fields(pairs), None)
        except Exception as exc:  # noqa: BLE001 - the caller gets it
            refuse(exc)

    def refuse(cause: object) -> None:
        # UNAUTHENTICATED by gRPC's "statuscodes".
        text = f"the credentials have given no metadata: {cause}"
        fields.settle(None, RpcError(StatusCode.UNAUTHENTICATED, text))

    def give_up(errno: Errno) -> None:
        fields.settle(None, RpcError.from_errno(errno, "the credentials have not answered"))

    when_over(options, monotonic_s() + options.timeout_s, fields, give_up)
    fields.on_cancel = partial(give_up, Errno.CANCELLED)
    work = partial(ask, plugins, ())
    threading.Thread(target=work, name="libevrpc-credentials", daemon=True).start()
    return fields
