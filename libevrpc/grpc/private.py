"""The private names of grpcio that other libraries use, and those that this package reads.

Each class names its users. No other module refers to these names, except `_method_handlers` in
`serving/methods.py`. unit_test/grpcio/differential/ compares them with grpcio's.
"""

# ruff: noqa: SLF001

import contextvars
import sys
from collections.abc import Callable, Iterator
from functools import cache
from pathlib import Path
from types import FunctionType, SimpleNamespace
from typing import TYPE_CHECKING, Any, NamedTuple, cast

import grpc

if TYPE_CHECKING:  # grpcio's stubs omit its private modules
    _InactiveRpcError = grpc.RpcError
    _MultiThreadedRendezvous = grpc.RpcError
else:
    from grpc._channel import _InactiveRpcError, _MultiThreadedRendezvous

# -- calls of a channel ---------------------------------------------------------------------------


class CallStatus:
    """Gives the status of a client's call as attributes, which are None while the call runs."""

    def __init__(self, call: Any) -> None:
        is_done = call.done()
        self.code = call.code() if is_done else None
        self.details = call.details() if is_done else None
        self.debug_error_string = call.debug_error_string() if is_done else None
        self.initial_metadata = call.initial_metadata() if is_done else None
        self.trailing_metadata = call.trailing_metadata() if is_done else None
        self.cancelled = call.cancelled()


def status_lines(state: Any) -> str:
    """Return the end of an asyncio call's `repr`, from which Datadog's tracer reads the status."""
    if not state.outcome.done():
        return ""
    return f'\n\tstatus = {state.code()}\n\tdetails = "{state.details()}"\n'


class _HasStatus:
    """Offers `error._state`, from which many programs read the status."""

    @property
    def _state(self) -> CallStatus:
        return CallStatus(self)


class BlockingCallError(_HasStatus, _InactiveRpcError):
    """The base of a blocking call's error.

    Programs catch `_InactiveRpcError`, which tracebacks show, and read the status from `args[0]`.
    """

    @property
    def args(self) -> tuple[Any, ...]:
        """The status, unless a program has assigned other arguments."""
        return vars(self).get("args", (CallStatus(self),))  # type: ignore[no-any-return]

    @args.setter
    def args(self, value: tuple[Any, ...]) -> None:
        vars(self)["args"] = tuple(value)


class RunningCallError(_HasStatus, _MultiThreadedRendezvous):
    """The base of futures and response streams, which are their own errors.

    Programs catch `_Rendezvous` or `_MultiThreadedRendezvous`. Datadog's tracer calls `_next`.
    """

    def __del__(self) -> None:
        """Skip grpcio's destructor, which cancels grpcio's own call."""

    def _next(self) -> Any:
        raise TypeError("this call has one response: use result()")


class StreamingCallError(RunningCallError):
    """The base of response streams, whose subclass defines `__next__`."""

    def _next(self) -> Any:
        return next(cast(Any, self))


# -- channels -------------------------------------------------------------------------------------


class HasCoreChannel:
    """Offers `channel._channel`, from which pymilvus reads the state, and programs the target."""

    @property
    def _channel(self) -> SimpleNamespace:
        client = cast(Any, self).client
        return SimpleNamespace(
            check_connectivity_state=lambda connect: client.state(connect).value[0],
            target=client.given_target.encode,
        )

    def _get_registered_call_handle(self, method: str) -> None:
        """Return no handle. The static methods of generated code ask for one (`_simple_stubs`)."""


class HasInterceptorLists:
    """Keeps the interceptors of an asyncio channel in grpcio's four lists.

    Google's generated clients, google-api-core and pymilvus append to these lists.
    """

    def __init__(self) -> None:
        self._unary_unary_interceptors: list[Any] = []
        self._unary_stream_interceptors: list[Any] = []
        self._stream_unary_interceptors: list[Any] = []
        self._stream_stream_interceptors: list[Any] = []

    def interceptors_of(self, kind: str) -> list[Any]:
        """Return the list of a kind of call, such as `unary_stream`."""
        return cast(list[Any], getattr(self, f"_{kind}_interceptors"))


# -- contexts of a server -------------------------------------------------------------------------


class HandlerStatus:
    """Gives what a handler has set so far as attributes, and whether its caller has left."""

    def __init__(self, context: Any) -> None:
        self._context = context

    client = property(lambda self: "cancelled" if self._context.cancelled() else "open")
    code = property(lambda self: self._context.code())
    details = property(lambda self: self._context.details())
    trailing_metadata = property(lambda self: self._context.trailing_metadata())
    aborted = property(lambda self: self._context.controller._aborted_)


class HasHandlerStatus:
    """Offers two attributes of the context of a blocking server.

    py-grpc-prometheus and Datadog's tracer read `_state`. Decorators of handlers read the path of
    the method from `_rpc_event`, since grpcio's context has no public member for it.
    """

    @property
    def _state(self) -> HandlerStatus:
        return HandlerStatus(self)

    @property
    def _rpc_event(self) -> SimpleNamespace:
        context: Any = self
        details = SimpleNamespace(method=context._method_path_().encode())
        metadata = context.invocation_metadata()
        return SimpleNamespace(call_details=details, invocation_metadata=metadata)


# -- credentials ----------------------------------------------------------------------------------


class Certificates(NamedTuple):
    """The arguments of `grpc.ssl_channel_credentials`."""

    roots: bytes | None
    key: bytes | None
    chain: bytes | None


class AuthPlugin(NamedTuple):
    """The argument of `grpc.metadata_call_credentials`, and the context in which it runs."""

    function: Callable[[Any, Any], object]
    context: contextvars.Context


class Unreadable(NamedTuple):
    """Credentials of a kind that only grpcio can use, such as ALTS."""

    kind: str


LOCAL = Unreadable("LocalChannelCredentials")
"""This kind holds nothing that a channel needs."""
INSECURE = Unreadable("InsecureChannelCredentials")
"""grpcio's simple stubs pass this kind to `secure_channel` for a channel without TLS."""
CredentialsPart = Certificates | AuthPlugin | Unreadable | str
"""A text is an access token."""


def credentials_parts(credentials: object) -> Iterator[CredentialsPart]:
    """Yield what grpcio's credentials of a channel or call consist of, the channel's part first.

    google-auth and most other libraries make credentials with grpcio's functions. Their attributes
    are declared as `readonly` in credentials.pxd.pxi of grpcio.
    """
    yield from _parts(getattr(credentials, "_credentials", credentials))


def _parts(core: Any) -> Iterator[CredentialsPart]:
    kind = type(core).__name__
    if kind == "CompositeChannelCredentials":
        yield from _parts(core._channel_credentials)
    if kind in ("CompositeChannelCredentials", "CompositeCallCredentials"):
        for each in core._call_credentialses:
            yield from _parts(each)
    elif kind == "MetadataPluginCallCredentials":
        wrapper = core._metadata_plugin
        if type(wrapper._metadata_plugin).__module__ == "grpc._auth":
            yield wrapper._metadata_plugin._access_token
        else:
            yield AuthPlugin(wrapper._metadata_plugin, wrapper._stored_ctx)
    elif kind == "SSLChannelCredentials" and not getattr(core, "_private_key_signer", None):
        yield Certificates(core._pem_root_certificates, core._private_key, core._certificate_chain)
    else:
        yield Unreadable(kind)


@cache
def bundled_roots_file() -> str:
    """Return the file of the CAs that grpcio trusts by default, or nothing if it ships none."""
    path = Path(grpc.__file__).parent / "_cython" / "_credentials" / "roots.pem"
    return str(path) if path.is_file() else ""


# -- agents ---------------------------------------------------------------------------------------

_HOOKED = {
    "grpc._channel": ("_UnaryUnaryMultiCallable.__call__",),
    "grpc._server": ("_call_behavior", "_unary_response_in_pool"),
}
"""What the agents of New Relic and Instana wrap. No call of this package passes there."""


def hooked_internals() -> list[str]:
    """Return the names of grpcio's internals through which an agent observes its calls."""
    hooked = []
    for module_name, names in _HOOKED.items():
        for name in names if module_name in sys.modules else ():
            found: Any = sys.modules[module_name]
            for part in name.split("."):
                found = getattr(found, part, None)
            if found is not None and module_of(found) != module_name:
                hooked.append(f"{module_name}.{name}")
    if getattr(sys.modules.get("grpc._observability"), "_OBSERVABILITY_PLUGIN", None):
        hooked.append("the plugin of grpcio-observability")
    return hooked


def module_of(function: object) -> str:
    """Return where a function is defined. A wrapper has often copied another's `__module__`."""
    return function.__globals__.get("__name__", "") if type(function) is FunctionType else ""
