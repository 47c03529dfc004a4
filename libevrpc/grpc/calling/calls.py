"""The methods and calls of a channel, as far as they are the same for threads and tasks."""

import weakref
from abc import ABC, abstractmethod
from collections.abc import Mapping
from functools import partial
from typing import Any, NamedTuple

import grpc

from libevrpc.channel.pending import CallLoop
from libevrpc.client.controller import ClientController
from libevrpc.client.drivers import start_future, when_over
from libevrpc.client.future import Completion, cancel_error
from libevrpc.client.method import MethodSpec
from libevrpc.client.options import CallOptions
from libevrpc.client.streaming import Exchange
from libevrpc.clock import monotonic_s
from libevrpc.encoding.compress import compress_type_of
from libevrpc.errors import Errno, RpcError, StatusCode
from libevrpc.grpc.calling import phrases
from libevrpc.grpc.calling.client import ChannelClient, Deserializer, Serializer
from libevrpc.grpc.calling.credentials import (
    Plugin,
    PluginContext,
    ask_plugins,
    composite_call_credentials,
)
from libevrpc.grpc.calling.metadata import checked_fields, merged, received_pairs
from libevrpc.grpc.calling.options import MethodConfig
from libevrpc.grpc.private import HasCoreChannel
from libevrpc.protocols.engine import NO_DEADLINE_S
from libevrpc.protocols.events import BOTH_STREAMS, REQUEST_STREAM, RESPONSE_STREAM, UNARY, Streams
from libevrpc.protocols.metadata import Metadatum

_METHODS_KEPT_MAX = 1024
_EXPIRY = "deadline reached"
"""How the texts begin with which libevrpc itself ends a call at its deadline."""
NO_CALL_CREDENTIALS = "credentials of calls need a channel with credentials or TLS"
END = object()
"""Follows the last response of a stream."""


class Arguments(NamedTuple):
    """What a program passes beside a request."""

    timeout: float | None = None
    metadata: Any = None
    credentials: grpc.CallCredentials | None = None
    wait_for_ready: bool | None = None
    compression: grpc.Compression | None = None


class Method:
    """One method of a channel. Any thread."""

    def __init__(
        self,
        client: ChannelClient,
        path: str,
        streams: Streams,
        serializer: Serializer,
        deserializer: Deserializer,
    ) -> None:
        client.add_method(path)
        self.client = client
        self.path = path
        self.streams = streams
        self.codec = (serializer, deserializer)
        self._prepared: tuple[MethodSpec, MethodConfig] | None = None

    @property
    def spec(self) -> MethodSpec:
        """How the client calls it."""
        return (self._prepared or self._prepare())[0]

    def _prepare(self) -> tuple[MethodSpec, MethodConfig]:
        """Make the spec at the first call, since a program uses few of the methods of its stubs."""
        spec = self.client.spec(self.path, self.streams, *self.codec)
        self._prepared = spec, self.client.options.method(spec.service, spec.method)
        return self._prepared

    def options(
        self,
        timeout: float | None,
        metadata: Any,
        credentials: object,
        wait_for_ready: bool | None,
        compression: int | None,
        controller: ClientController | None,
        waits: bool = False,
    ) -> tuple[CallOptions, tuple[Plugin, ...]]:
        """Return the options of one call, and the plugins that have yet to add their metadata.

        Raises:
            ValueError: the channel is closed, or the metadata is invalid.
            ConfigError: only grpcio can use the credentials.
            UsageError: the call `waits` on a loop.
            RpcError: UNAUTHENTICATED, the channel must not carry credentials.
        """
        client = self.client
        spec, config = self._prepared or self._prepare()
        plugins: tuple[Plugin, ...] = ()
        if client.closed:
            raise ValueError(phrases.CLOSED_FOR_THREADS if client.is_installed else phrases.CLOSED)
        if credentials is not None or client.call_credentials is not None:
            metadata, plugins = self._authenticated(metadata, credentials)
        if timeout is None:
            timeout = config.timeout_s
        elif config.timeout_s is not None:
            timeout = min(timeout, config.timeout_s)
        if timeout is not None:
            timeout = min(timeout, NO_DEADLINE_S)
        if compression is None:
            compression = client.compression
        if compression:
            controller = controller or ClientController()
            controller.compress_type = compress_type_of(compression)
        options = client._call_options_(
            spec,
            timeout,
            controller,
            None,
            spec.idempotent,  # with any argument, the options are not shared with other calls
            waits,
            checked_fields(metadata) if metadata else None,
        )
        if wait_for_ready is None:
            wait_for_ready = config.wait_for_ready
        if wait_for_ready:
            options.waits_for = client.connectivity(options.router, options.settings.loop)
            options.choose_path()
        return options, plugins

    def _authenticated(self, metadata: Any, given: Any) -> tuple[Any, tuple[Plugin, ...]]:
        parts = self.client.call_credentials, given
        both = composite_call_credentials(*(each for each in parts if each is not None))
        if not self.client.secure:
            raise RpcError(StatusCode.UNAUTHENTICATED, NO_CALL_CREDENTIALS)
        return (*(metadata or ()), *both.pairs), both.plugins

    def authenticate(self, options: CallOptions, plugins: tuple[Plugin, ...]) -> Completion[Any]:
        """Ask the plugins; if the future succeeds, the options have their metadata."""
        spec = self.spec
        deadline_s = monotonic_s() + options.timeout_s
        context = PluginContext(self.client.service_url(spec.service), spec.method)
        asked = ask_plugins(plugins, context)
        ready = Completion[None]()

        def give_up(errno: Errno) -> None:
            asked._settle_(None, RpcError.from_errno(errno, "the credentials have not answered"))

        def add(_: object) -> None:
            if (error := asked.exception()) is None:
                options.metadata = merged(options.metadata or {}, asked.result())
                options.set_timeout(deadline_s - monotonic_s())
            ready._settle_(None, error)

        when_over(options, deadline_s, asked, give_up)
        ready._on_cancel_ = partial(give_up, Errno.CANCELLED)
        asked.add_done_callback(add)
        return ready


class Methods:
    """Keeps the methods of a channel: interceptors ask for theirs again with each call."""

    def __init__(self, client: ChannelClient) -> None:
        self._client = client
        self._kept: dict[tuple[object, ...], Method] = {}

    def get(
        self,
        path: str | bytes,
        streams: Streams,
        serializer: Serializer,
        deserializer: Deserializer,
    ) -> Method:
        """Return a method. Any thread."""
        if isinstance(path, bytes):
            path = path.decode()
        key = path, streams, serializer, deserializer
        try:
            method = self._kept.get(key)
        except TypeError:  # a serializer has no hash
            return Method(self._client, *key)
        if method is None:
            if len(self._kept) >= _METHODS_KEPT_MAX:
                self._kept.clear()
            method = Method(self._client, *key)
            self._kept[key] = method
        return method


class ChannelBase(HasCoreChannel, ABC):
    """The methods that the channels for threads and for asyncio have in common."""

    def __init__(self, client: ChannelClient) -> None:
        self.client = client
        self.methods = Methods(client)

    def unary_unary(
        self,
        method: str,
        request_serializer: Serializer = None,
        response_deserializer: Deserializer = None,
        _registered_method: bool | None = False,
    ) -> Any:
        """Return a method without streams."""
        codec = request_serializer, response_deserializer
        return self.multi_callable(self.methods.get(method, UNARY, *codec))

    def unary_stream(
        self,
        method: str,
        request_serializer: Serializer = None,
        response_deserializer: Deserializer = None,
        _registered_method: bool | None = False,
    ) -> Any:
        """Return a method with a stream of responses."""
        codec = request_serializer, response_deserializer
        return self.multi_callable(self.methods.get(method, RESPONSE_STREAM, *codec))

    def stream_unary(
        self,
        method: str,
        request_serializer: Serializer = None,
        response_deserializer: Deserializer = None,
        _registered_method: bool | None = False,
    ) -> Any:
        """Return a method with a stream of requests."""
        codec = request_serializer, response_deserializer
        return self.multi_callable(self.methods.get(method, REQUEST_STREAM, *codec))

    def stream_stream(
        self,
        method: str,
        request_serializer: Serializer = None,
        response_deserializer: Deserializer = None,
        _registered_method: bool | None = False,
    ) -> Any:
        """Return a method with streams both ways."""
        codec = request_serializer, response_deserializer
        return self.multi_callable(self.methods.get(method, BOTH_STREAMS, *codec))

    @abstractmethod
    def multi_callable(self, method: Method) -> object:
        """Return what a stub holds of a method."""


class CallState:
    """One call, from its start until the program has dropped it. Thread-safe.

    Attributes:
        outcome: has the only response, or the `RpcError`. A stream of responses that its server
            has ended is done once they are read, so that a program may read until it is `done`;
            at the latest at its deadline, or when the channel closes.
        headers: has the initial metadata of a call without a stream; empty if none has come.
        exchange: of a call with a stream.
    """

    def __init__(self, method: Method, controller: ClientController | None = None) -> None:
        self.outcome: Completion[Any] = Completion()
        self.headers: Completion[Mapping[str, str]] = Completion()
        self.exchange: Exchange | None = None
        self._method = method
        self._controller = controller or ClientController()
        self._deadline_s: float | None = None
        self._running: Completion[Any] | None = None  # the plugins, then a call without a stream
        self._stream_ended: Completion[None] | None = None  # of a stream of responses
        self._read_error: RpcError | None = None

    def start(self, request: Any, arguments: Arguments, loop: CallLoop | None = None) -> None:
        """Start the call. One without a stream runs on `loop`, if this is its thread.

        Raises:
            Exception: as `Method.options`; an `RpcError` also if the request cannot be serialized.
        """
        method = self._method
        spec = self._method.spec
        options, plugins = method.options(*arguments, self._controller)
        payload = b"" if spec.streams.requests else spec.encode(request)
        self.set_deadline(options.timeout_s, monotonic_s())
        if spec.streams == UNARY:
            options.on_headers = partial(self.headers._settle_, error=None)
        else:
            self._open(options, request)
        send = partial(self._send, options, payload, loop)
        send_soon = send if loop is None else partial(loop.post, send)

        def go_on(asked: Completion[Any]) -> None:
            if isinstance(error := asked.exception(), RpcError):
                self.abort(error)
            else:
                send_soon()

        if plugins:
            self._running = method.authenticate(options, plugins)
            self._running.add_done_callback(go_on)
        elif self.exchange is None:
            send()
        else:  # other threads end a stream, but a coroutine must not find it ended before it waits
            send_soon()

    def set_deadline(self, timeout_s: float | None, started_s: float) -> None:
        """Note the deadline, if there is one."""
        if timeout_s is not None and timeout_s < NO_DEADLINE_S:
            self._deadline_s = started_s + timeout_s

    def _open(self, options: CallOptions, request: Any) -> None:
        exchange = Exchange(options, None)
        self.exchange = exchange
        stream = exchange.stream
        stream.may_send_early = request is not None  # grpcio reads any iterator at once
        self.outcome = exchange.ended
        stream.compress_type = self._controller.compress_type or options.settings.compress_type

        def on_end(error: RpcError | None) -> None:
            if stream.drained or stream.aborted:
                exchange.ended._settle_(None, error)
            else:  # by a weak reference: the program may still drop the call with its responses
                end = partial(_settle_if_kept, weakref.ref(exchange.ended), error)
                when_over(options, self._deadline_s, exchange.ended, end)
            ended._settle_(None, None)

        if stream._streams_.responses:
            ended: Completion[None] = Completion()
            self._stream_ended = ended
            stream._on_end_.append(on_end)

    def _send(self, options: CallOptions, payload: bytes, loop: CallLoop | None) -> None:
        if self.exchange is not None:
            self.exchange.start(options, payload)
        elif not self.outcome.done():
            running = start_future(options, payload, loop=loop)
            self._running = running
            running.add_done_callback(self._on_response)
            if self.outcome.done():  # `abort` may have come before there was this future
                running.cancel()

    def _on_response(self, running: Completion[Any]) -> None:
        error = running.exception()
        if error is None:
            self.end(running.result(), None)
        else:
            self.end(None, error)

    def end(self, response: Any, error: Exception | None) -> None:
        """Set the outcome of a call without a stream; the first one counts."""
        self.headers._settle_({}, None)
        self.outcome._settle_(response, error)

    def abort(self, error: RpcError) -> None:
        """End the call at both ends, unless it has ended."""
        if self.exchange is None:
            self.end(None, error)
        else:
            self.exchange.finish(error)
        if self._running is not None:
            self._running.cancel()

    def cancel(self) -> bool:
        """Cancel the call; return False if it is done already."""
        if self.outcome.done() or self.outcome._is_orphaned_():
            return False
        self.abort(cancel_error())
        return self.outcome.cancelled()

    def time_remaining(self) -> float | None:
        """Return the seconds until the deadline; None: there is none."""
        return None if self._deadline_s is None else max(0.0, self._deadline_s - monotonic_s())

    # -- a stream of responses ----------------------------------------------------------

    def read(self) -> Any:
        """Wait for the next response. After the last one, the call is done and this is `END`."""
        assert self.exchange is not None
        try:
            return self._decoded(self.exchange, self.exchange.stream.receive())
        except RpcError as error:
            return self._stop_reading(error)

    async def read_async(self) -> Any:
        """See `read`."""
        assert self.exchange is not None
        try:
            return self._decoded(self.exchange, await self.exchange.stream.receive_async())
        except RpcError as error:
            return self._stop_reading(error)

    def _decoded(self, exchange: Exchange, data: bytes | None) -> Any:
        response = END if data is None else exchange.decode(data)
        if data is None or exchange.stream.drained:
            exchange.finish(exchange.stream.error)
        return response

    def _stop_reading(self, error: RpcError) -> object:
        self.abort(error.with_traceback(None))
        if self.error is None:  # the server had ended the call well, but a response is invalid
            self._read_error = error
        return END

    def expect_no_reader(self) -> None:
        """Let the call be done once its stream has ended, since the program waits for the end."""
        if self._stream_ended is not None and self.exchange is not None:
            outcome = self.outcome
            stream = self.exchange.stream
            self._stream_ended.add_done_callback(lambda _: outcome._settle_(None, stream.error))

    # -- once it is done ----------------------------------------------------------------

    @property
    def error(self) -> RpcError | None:
        """Why the call has failed."""
        error = self._read_error or self.outcome.exception()
        assert error is None or isinstance(error, RpcError)
        return error

    def code(self) -> grpc.StatusCode:
        """Return the status that gRPC prescribes."""
        if (error := self.error) is None:
            return grpc.StatusCode.OK
        if error.errno == Errno.CLOSED and self._method.client.closed:
            return grpc.StatusCode.CANCELLED
        return grpc.StatusCode[(error._grpc_code_ or error.code).name]

    def details(self) -> str:
        """Return the text of the status."""
        if self.error is None:
            return ""
        if self._method.client.is_installed:  # programs compare the text with these two of grpcio
            if self.outcome.cancelled():
                return "Locally cancelled by application!"
            if self.error.errno == Errno.TIMED_OUT and self.error.text.startswith(_EXPIRY):
                return "Deadline Exceeded"
        return self._text_of(self.error)

    def _text_of(self, error: RpcError) -> str:
        """Return the text of an error; after `install`, with the phrase that grpcio has for it."""
        client = self._method.client
        if not client.is_installed:
            return error.text
        if error.errno == Errno.CLOSED and client.closed:  # `_close` in grpcio's `_channel.py`
            return f"Channel closed! ({error.text})"
        is_round_robin = client.settings.balancer == "round_robin"
        return phrases.with_phrase(error, client.given_target, is_round_robin)

    def debug_text(self) -> str:
        """Return the error with its number, and the server that was called last."""
        if (error := self.error) is None:
            return ""
        text = str(RpcError(error.code, self._text_of(error), errno=error.errno))
        return f"{text} peer={self._controller.peer}" if self._controller.peer else text

    def trailers(self) -> tuple[Metadatum, ...]:
        """Return the trailing metadata."""
        if self.error is not None:
            return received_pairs(self.error.details)
        return received_pairs(self._controller.response_metadata)

    def __repr__(self) -> str:
        if not self.outcome.done():
            return f"{self._method.path} running"
        return f"{self._method.path} {self.code()}: {self.details()}".removesuffix(": ")


def _settle_if_kept(kept: weakref.ref[Completion[Any]], error: RpcError | None, _: Errno) -> None:
    if (outcome := kept()) is not None:
        outcome._settle_(None, error)
