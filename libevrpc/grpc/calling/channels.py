"""`channel`: takes the place of grpcio's channels for threads. See docs/howto/grpc.md."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, Any, Self, Unpack

import grpc

from libevrpc.client.controller import ClientController
from libevrpc.client.drivers import run_blocking
from libevrpc.client.future import waited
from libevrpc.clock import monotonic_s
from libevrpc.errors import RpcError, StatusCode
from libevrpc.grpc.calling.calls import Arguments, CallState, ChannelBase, Method
from libevrpc.grpc.calling.client import ChannelClient, open_client
from libevrpc.grpc.calling.credentials import secure_credentials
from libevrpc.grpc.calling.futures import BlockingCall, Call, FutureCall, StreamCall
from libevrpc.grpc.installation import warn_of_skipped_agents
from libevrpc.grpc.options import Options
from libevrpc.observe.failures import get_logger
from libevrpc.protocols.events import BOTH_STREAMS, REQUEST_STREAM, RESPONSE_STREAM, UNARY, Streams

if TYPE_CHECKING:
    from libevrpc.client.arguments import ChannelArguments

log = get_logger(__name__)

Subscriber = Callable[[grpc.ChannelConnectivity], object]


def channel(
    target: str,
    credentials: grpc.ChannelCredentials | None = None,
    *,
    options: Options | None = None,
    compression: grpc.Compression | None = None,
    interceptors: Sequence[Any] | None = None,
    **settings: "Unpack[ChannelArguments]",
) -> grpc.Channel:
    """Return a channel for grpcio's generated stubs.

    The channel is thread-safe and fork-safe. Close it when you no longer need it.

    Args:
        target: a target in grpcio's syntax, or any target of `RpcClient`.
        credentials: TLS or local credentials, made by grpcio or by this package. Without them, TLS
            is used only if the settings ask for it.
        options: grpcio's channel arguments. A warning names those that have no effect.
        compression: the default compression of requests.
        interceptors: grpcio client interceptors, as for `grpc.intercept_channel`.
        **settings: settings of `RpcClient`, which override `options`. `wire` is `grpc` or `prpc`.

    Raises:
        ConfigError: an argument is invalid.
    """
    made = Channel(open_client(target, credentials, options, compression, settings))
    kind = "insecure_channel" if credentials is None else "secure_channel"
    warn_of_skipped_agents(f"grpc.{kind}")
    return grpc.intercept_channel(made, *interceptors or ())


def insecure_channel(
    target: str,
    options: Options | None = None,
    compression: grpc.Compression | None = None,
    **settings: "Unpack[ChannelArguments]",
) -> grpc.Channel:
    """Return a `channel` without credentials, like grpcio's function of the same name."""
    return channel(target, options=options, compression=compression, **settings)


def secure_channel(
    target: str,
    credentials: grpc.ChannelCredentials,
    options: Options | None = None,
    compression: grpc.Compression | None = None,
    **settings: "Unpack[ChannelArguments]",
) -> grpc.Channel:
    """Return a `channel` with credentials, like grpcio's function of the same name."""
    given = secure_credentials(credentials)  # None would mean plaintext
    return channel(target, given, options=options, compression=compression, **settings)


class Channel(ChannelBase, grpc.Channel):
    """See `channel`, and `grpc.Channel` for the methods."""

    def __init__(self, client: ChannelClient) -> None:
        super().__init__(client)
        self._subscribers: list[_Subscription] = []

    def multi_callable(self, method: Method) -> object:
        """See `ChannelBase`."""
        return _CALLABLES[method.streams](method)

    def subscribe(self, callback: Subscriber, try_to_connect: bool | None = False) -> None:
        """Call `callback` with the state, and again after each change, on another thread."""
        self._subscribers.append(_Subscription(callback, self.client.state(bool(try_to_connect))))
        self._report_soon()

    def unsubscribe(self, callback: Subscriber) -> None:
        """End one subscription of `callback`."""
        for each in list(self._subscribers):
            if each.active and each.callback == callback:
                each.active = False
                break
        self._report_soon()

    def _report_soon(self) -> None:
        if self._subscribers and not (thread := self.client.state_callbacks).waiting:
            thread.run(self._report)

    def _report(self) -> None:
        """Report the state. Only this thread removes subscriptions, so they need no lock."""
        self.client.watchers[self._report_soon] = None  # first, so that no change is missed
        for each in list(self._subscribers):
            each.report(self.client.state())
            if not each.active:
                self._subscribers.remove(each)
        if not self._subscribers:  # the connections must not keep a dropped channel open
            del self.client.watchers[self._report_soon]

    def close(self) -> None:
        """Close the connections; calls in flight end as CANCELLED. Any number of times."""
        for each in list(self._subscribers):
            each.active = False
        self.client.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()


class _Subscription:
    """A callback of `Channel.subscribe`, which first gets the state in which it was added."""

    def __init__(self, callback: Subscriber, first: grpc.ChannelConnectivity) -> None:
        self.callback = callback
        self.active = True
        self._first = first
        self._reported: grpc.ChannelConnectivity | None = None

    def report(self, present: grpc.ChannelConnectivity) -> None:
        for state in (self._reported or self._first, present):
            if self.active and state is not self._reported:
                self._reported = state
                try:
                    self.callback(state)
                except Exception:
                    log.exception("subscriber of a channel failed callback=%r", self.callback)


class _MultiCallable:
    """A method of a stub. Its arguments are grpcio's: the request, then those of `Arguments`."""

    def __init__(self, method: Method) -> None:
        self._method = method

    def _start(self, request: Any, arguments: Arguments) -> Call:
        state = CallState(self._method)
        streams = self._method.streams
        callbacks = self._method.client.call_callbacks
        try:
            state.start(request, arguments)
        except RpcError as error:
            state.end(None, error)
            raise BlockingCall(state, callbacks) from error.__cause__
        if streams.requests and state.exchange is not None:
            state.exchange.send_on_thread(_requests(request))
        return (StreamCall if streams.responses else FutureCall)(state, callbacks)


def _requests(source: Iterable[Any] | Iterator[Any]) -> Iterator[Any]:
    """Yield the program's requests. Whatever it raises ends the call as UNKNOWN, as with grpcio."""
    try:
        # grpcio asks for nothing but `__next__`. A `for` would ask for `__iter__`.
        step = getattr(source, "__next__", None) or iter(source).__next__
        while True:
            yield step()
    except StopIteration, GeneratorExit:
        return
    except BaseException as exc:
        log.exception("iterator of a call's requests failed")
        raise RpcError(StatusCode.UNKNOWN, f"cannot iterate the requests: {exc!r}") from exc


@grpc.UnaryUnaryMultiCallable.register
class _UnaryUnary(_MultiCallable):
    def __call__(
        self,
        request: Any,
        timeout: float | None = None,
        metadata: Any = None,
        credentials: grpc.CallCredentials | None = None,
        wait_for_ready: bool | None = None,
        compression: grpc.Compression | None = None,
    ) -> Any:
        given = timeout, metadata, credentials, wait_for_ready, compression
        return self._run(request, given, None, {})

    def with_call(self, request: Any, *given: Any, **named: Any) -> tuple[Any, Call]:
        arguments = Arguments(*given, **named)
        started_s = monotonic_s()
        controller = ClientController()
        headers: dict[str, str] = {}
        response = self._run(request, arguments, controller, headers)
        state = CallState(self._method, controller)
        state.set_deadline(arguments.timeout, started_s)
        return response, self._ended(state, headers, response, None)

    def future(self, request: Any, *given: Any, **named: Any) -> Call:
        return self._start(request, Arguments(*given, **named))

    def _run(
        self,
        request: Any,
        given: tuple[Any, Any, Any, Any, Any],
        controller: ClientController | None,
        headers: dict[str, str],
    ) -> Any:
        """Make the call on this thread, and add its initial metadata to `headers`."""
        method = self._method
        try:
            options, plugins = method.options(*given, controller, True)
            payload = method.spec.encode(request)
            options.on_headers = headers.update
            if plugins:
                waited(method.authenticate(options, plugins))
            return run_blocking(options, payload)
        except RpcError as error:
            state = CallState(method, controller)
            raise self._ended(state, headers, None, error.with_traceback(None)) from error.__cause__

    def _ended(
        self, state: CallState, headers: dict[str, str], response: Any, error: RpcError | None
    ) -> Call:
        state.headers._settle_(headers, None)
        state.end(response, error)
        kind = FutureCall if error is None else BlockingCall
        return kind(state, self._method.client.call_callbacks)


@grpc.UnaryStreamMultiCallable.register
class _UnaryStream(_MultiCallable):
    def __call__(self, request: Any, *given: Any, **named: Any) -> Call:
        return self._start(request, Arguments(*given, **named))


@grpc.StreamUnaryMultiCallable.register
class _StreamUnary(_MultiCallable):
    def __call__(self, request_iterator: Any, *given: Any, **named: Any) -> Any:
        response, _ = self.with_call(request_iterator, *given, **named)
        return response

    def with_call(self, request_iterator: Any, *given: Any, **named: Any) -> tuple[Any, Call]:
        call = self.future(request_iterator, *given, **named)
        try:
            if call.exception() is not None:
                raise call.as_blocking()
            return call.result(), call
        finally:
            call.cancel()  # after Ctrl-C

    def future(self, request_iterator: Any, *given: Any, **named: Any) -> Call:
        return self._start(request_iterator, Arguments(*given, **named))


@grpc.StreamStreamMultiCallable.register
class _StreamStream(_MultiCallable):
    def __call__(self, request_iterator: Any, *given: Any, **named: Any) -> Call:
        return self._start(request_iterator, Arguments(*given, **named))


_CALLABLES: dict[Streams, type[_MultiCallable]] = {
    UNARY: _UnaryUnary,
    RESPONSE_STREAM: _UnaryStream,
    REQUEST_STREAM: _StreamUnary,
    BOTH_STREAMS: _StreamStream,
}
