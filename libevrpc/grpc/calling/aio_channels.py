"""`channel`: takes the place of the channels of `grpc.aio`. See docs/howto/grpc.md."""

import asyncio
import contextlib
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple, Self, Unpack
from weakref import WeakSet

import grpc
from grpc import aio

from libevrpc.aio import to_thread
from libevrpc.grpc.calling import phrases
from libevrpc.grpc.calling.aio_calls import Call, ManyRequests, ManyResponses, OneResponse
from libevrpc.grpc.calling.aio_interceptors import InterceptedCall
from libevrpc.grpc.calling.calls import Arguments, ChannelBase, Method
from libevrpc.grpc.calling.client import ChannelClient, open_client
from libevrpc.grpc.calling.credentials import secure_credentials
from libevrpc.grpc.installation import warn_of_skipped_agents
from libevrpc.grpc.options import Options
from libevrpc.grpc.private import HasInterceptorLists
from libevrpc.net.asyncio_bridge import Waiter
from libevrpc.protocols.events import BOTH_STREAMS, REQUEST_STREAM, RESPONSE_STREAM, UNARY, Streams

if TYPE_CHECKING:
    from libevrpc.client.arguments import ChannelArguments


def channel(
    target: str,
    credentials: grpc.ChannelCredentials | None = None,
    *,
    options: Options | None = None,
    compression: grpc.Compression | None = None,
    interceptors: Sequence[aio.ClientInterceptor] | None = None,
    **settings: "Unpack[ChannelArguments]",
) -> aio.Channel:
    """Return a channel for grpcio's generated stubs, whose calls are made on the running loop.

    The arguments are those of `libevrpc.grpc.channel`, but `interceptors` are those of `grpc.aio`.

    Raises:
        ConfigError: an argument is invalid.
        ValueError: an interceptor is not one of the four client interceptors of `grpc.aio`.
    """
    made = Channel(open_client(target, credentials, options, compression, settings), interceptors)
    kind = "insecure_channel" if credentials is None else "secure_channel"
    warn_of_skipped_agents(f"grpc.aio.{kind}")
    return made


def insecure_channel(
    target: str,
    options: Options | None = None,
    compression: grpc.Compression | None = None,
    interceptors: Sequence[aio.ClientInterceptor] | None = None,
    **settings: "Unpack[ChannelArguments]",
) -> aio.Channel:
    """Return a `channel` without credentials, like grpcio's function of the same name."""
    return channel(
        target, options=options, compression=compression, interceptors=interceptors, **settings
    )


def secure_channel(
    target: str,
    credentials: grpc.ChannelCredentials,
    options: Options | None = None,
    compression: grpc.Compression | None = None,
    interceptors: Sequence[aio.ClientInterceptor] | None = None,
    **settings: "Unpack[ChannelArguments]",
) -> aio.Channel:
    """Return a `channel` with credentials, like grpcio's function of the same name."""
    given = secure_credentials(credentials)  # None would mean plaintext
    return channel(
        target,
        given,
        options=options,
        compression=compression,
        interceptors=interceptors,
        **settings,
    )


class _Kind(NamedTuple):
    """One of the four kinds of calls: the classes of its calls, and of its interceptors."""

    call: type[Call]
    intercepted: type[InterceptedCall]
    interceptor: type
    name: str


def _kind(name: str, spelled: str, *traits: type) -> _Kind:
    """Make the classes of a kind, as subclasses of the one with this name in `grpc.aio`."""
    bases = *traits, getattr(aio, f"{name}Call")
    return _Kind(
        type(f"{name}Call", (Call, *bases), {"__module__": __name__}),
        type(f"Intercepted{name}Call", (InterceptedCall, *bases), {"__module__": __name__}),
        getattr(aio, f"{name}ClientInterceptor"),
        spelled,
    )


_KINDS: dict[Streams, _Kind] = {
    UNARY: _kind("UnaryUnary", "unary_unary", OneResponse),
    RESPONSE_STREAM: _kind("UnaryStream", "unary_stream", ManyResponses),
    REQUEST_STREAM: _kind("StreamUnary", "stream_unary", ManyRequests, OneResponse),
    BOTH_STREAMS: _kind("StreamStream", "stream_stream", ManyRequests, ManyResponses),
}


class Channel(ChannelBase, HasInterceptorLists, aio.Channel):
    """See `channel`, and `grpc.aio.Channel` for the methods."""

    def __init__(self, client: ChannelClient, interceptors: Iterable[object] | None) -> None:
        ChannelBase.__init__(self, client)
        HasInterceptorLists.__init__(self)
        for each in interceptors or ():
            kinds = [kind for kind in _KINDS.values() if isinstance(each, kind.interceptor)]
            if not kinds:
                raise ValueError(f"{each!r} is none of the four client interceptors of grpc.aio")
            # As with grpcio, an interceptor of several kinds serves only the first.
            self.interceptors_of(kinds[0].name).append(each)
        self._calls: WeakSet[aio.Call] = WeakSet()
        self._closing = False
        self._closed_text = phrases.CLOSED_FOR_TASKS if client.is_installed else phrases.CLOSED

    def multi_callable(self, method: Method) -> object:
        """See `ChannelBase`."""
        return _CALLABLES[method.streams](self, method)

    def start(
        self, method: Method, interceptors: list[Any], request: Any, arguments: Arguments
    ) -> aio.Call:
        """Start a call of a method of this channel.

        Raises:
            grpc.aio.UsageError: the channel is closed.
        """
        if self._closing:
            raise aio.UsageError(self._closed_text)
        streams = method.streams
        kind = _KINDS[streams]

        def behind_chain(details: Any, request: Any) -> aio.Call:
            given = details.timeout, details.metadata, details.credentials, details.wait_for_ready
            chosen = self.methods.get(details.method, streams, *method.codec)
            return self._kept(kind.call(chosen, request, Arguments(*given, arguments.compression)))

        if not interceptors:
            return self._kept(kind.call(method, request, arguments))
        timeout, metadata, credentials, wait_for_ready, _ = arguments
        path: Any = method.path.encode()  # bytes, although grpcio's documentation has text
        details = aio.ClientCallDetails(
            path, timeout, aio.Metadata(*metadata or ()), credentials, wait_for_ready
        )
        chain = [getattr(each, f"intercept_{kind.name}") for each in interceptors]
        return self._kept(kind.intercepted.started(chain, behind_chain, details, request))

    def _kept(self, call: aio.Call) -> aio.Call:
        self._calls.add(call)
        return call

    def get_state(self, try_to_connect: bool = False) -> grpc.ChannelConnectivity:
        """Return the state; with `try_to_connect`, begin to connect afterwards."""
        return self.client.state(try_to_connect)

    async def wait_for_state_change(self, last_observed_state: grpc.ChannelConnectivity) -> None:
        """Wait until the state is another one.

        Raises:
            grpc.aio.UsageError: the channel is closed, so that its state stays.
        """
        if self.client.closed:
            raise aio.UsageError(self._closed_text)
        while True:
            waiter = Waiter()
            self.client.watchers[waiter.wake] = None  # first, so that no change is missed
            try:
                if self.client.state() is not last_observed_state:
                    return
                await waiter
            finally:
                del self.client.watchers[waiter.wake]

    async def channel_ready(self) -> None:
        """Connect, and wait until a server has answered."""
        while (state := self.get_state(True)) is not grpc.ChannelConnectivity.READY:
            await self.wait_for_state_change(state)

    async def close(self, grace: float | None = None) -> None:
        """Take no more calls, cancel those that are not done in `grace` seconds, and close."""
        if grace is not None and grace < 0:
            raise ValueError(f"grace is {grace}: must not be negative")
        self._closing = True
        try:
            if grace and (running := [each for each in self._calls if not each.done()]):
                ends = asyncio.gather(*(each.code() for each in running))
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(ends, grace)
        finally:
            for each in list(self._calls):
                each.cancel()
            if self.client.closes_at_once:
                self.client.close()
            else:
                await to_thread(self.client.close)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self.close()


class _MultiCallable:
    """A method of a stub. Its arguments are grpcio's: the request, then those of `Arguments`."""

    def __init__(self, owner: Channel, method: Method) -> None:
        self._channel = owner
        self._method = method
        self._interceptors = owner.interceptors_of(_KINDS[method.streams].name)


class _OneRequest(_MultiCallable):
    def __call__(self, request: Any, **named: Any) -> aio.Call:
        return self._channel.start(self._method, self._interceptors, request, Arguments(**named))


class _StreamOfRequests(_MultiCallable):
    def __call__(self, request_iterator: Any = None, *given: Any, **named: Any) -> aio.Call:
        arguments = Arguments(*given, **named)
        return self._channel.start(self._method, self._interceptors, request_iterator, arguments)


@aio.UnaryUnaryMultiCallable.register
class _UnaryUnary(_OneRequest):
    pass


@aio.UnaryStreamMultiCallable.register
class _UnaryStream(_OneRequest):
    pass


@aio.StreamUnaryMultiCallable.register
class _StreamUnary(_StreamOfRequests):
    pass


@aio.StreamStreamMultiCallable.register
class _StreamStream(_StreamOfRequests):
    pass


_CALLABLES: dict[Streams, type[_MultiCallable]] = {
    UNARY: _UnaryUnary,
    RESPONSE_STREAM: _UnaryStream,
    REQUEST_STREAM: _StreamUnary,
    BOTH_STREAMS: _StreamStream,
}
