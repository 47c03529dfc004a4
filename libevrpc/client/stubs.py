"""Stubs: the methods of a protobuf service, of each of the four kinds."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Mapping
from functools import partial
from importlib import import_module
from keyword import iskeyword
from types import ModuleType
from typing import Any, ClassVar, Generic, Never, Protocol, TypedDict, Unpack

from google.protobuf.descriptor import MethodDescriptor, ServiceDescriptor

from libevrpc.client.broadcast import Mode, broadcast
from libevrpc.client.controller import ClientController, unknown_argument
from libevrpc.client.drivers import send_oneway
from libevrpc.client.future import CallFuture, Request, Response, waited
from libevrpc.client.method import ClientProtocol, MethodSpec
from libevrpc.client.options import CallOptions
from libevrpc.client.outgoing import run, start
from libevrpc.client.streaming import Exchange, StreamCall, start_upload
from libevrpc.errors import UsageError, with_article
from libevrpc.native import accelerated


class StubOwner(Protocol):
    """The client of a stub; see `ClientBase`."""

    client_protocol: ClientProtocol

    def stub(self, service: ServiceDescriptor) -> Any:
        """Return the methods of a protobuf service."""

    def call_options(
        self,
        spec: MethodSpec,
        timeout_s: float | None,
        controller: ClientController | None,
        key: bytes | str | None,
        idempotent: bool | None,
        waits: bool = False,
        metadata: Mapping[str, str] | None = None,
        oneway: bool = False,
    ) -> CallOptions:
        """Return the options of a call."""


class StreamArguments(TypedDict, total=False):
    """The keyword arguments of every call; see `StubMethod`."""

    timeout_s: float | None
    metadata: Mapping[str, str] | None
    controller: ClientController | None
    key: bytes | str | None


class CallArguments(StreamArguments, total=False):
    """Those of a call that can be repeated."""

    idempotent: bool | None


class MethodBase(Generic[Request, Response]):
    """What the methods of all kinds have in common."""

    __slots__ = ("_descriptor", "client", "spec")

    def __init__(self, client: StubOwner, descriptor: MethodDescriptor) -> None:
        self.spec = client.client_protocol.protobuf_spec(descriptor)
        self.client = client
        self._descriptor = descriptor

    def options(
        self,
        *,
        timeout_s: float | None = None,
        metadata: Mapping[str, str] | None = None,
        controller: ClientController | None = None,
        key: bytes | str | None = None,
        idempotent: bool | None = None,
        oneway: bool = False,
        **unknown: Never,
    ) -> CallOptions:
        """Return the options of a call with these keyword arguments."""
        if unknown:
            raise unknown_argument(self.options, unknown)
        return self.client.call_options(
            self.spec, timeout_s, controller, key, idempotent, False, metadata, oneway
        )

    def __reduce__(self) -> tuple[Any, ...]:
        """Describe the method by its name; a copy has a client of its own.

        Raises:
            UsageError: see `Stub.__reduce__`.
        """
        descriptor = self._descriptor
        return getattr, (self.client.stub(descriptor.containing_service), descriptor.name)


class StubMethod(MethodBase[Request, Response]):
    """One method of a stub: call it, or use `future`, `oneway` or `broadcast`. Any thread.

    Keyword arguments of the first three:
        timeout_s: deadline from now, retries included; the client's default if None.
        metadata: texts to send beside the request.
        controller: carries what is sent beside the request, and what comes back.
        key: calls with equal keys go to the same server while the set of servers stays.
        idempotent: executing the call twice does no harm; as the .proto says if None.
    """

    __slots__ = ()

    @accelerated
    def __call__(
        self,
        request: Request,
        *,
        timeout_s: float | None = None,
        metadata: Mapping[str, str] | None = None,
        controller: ClientController | None = None,
        key: bytes | str | None = None,
        idempotent: bool | None = None,
        **unknown: Never,
    ) -> Response:
        """Call and wait for the response.

        Raises:
            RpcError: the call failed.
            UsageError: not a request of this method, or called on a loop thread.
        """
        if unknown:
            raise unknown_argument(self.__call__, unknown)
        options = self.client.call_options(
            self.spec, timeout_s, controller, key, idempotent, True, metadata
        )
        return run(options, request)  # type: ignore[no-any-return]

    def future(
        self,
        request: Request,
        *,
        timeout_s: float | None = None,
        metadata: Mapping[str, str] | None = None,
        controller: ClientController | None = None,
        key: bytes | str | None = None,
        idempotent: bool | None = None,
        **unknown: Never,
    ) -> CallFuture[Response]:
        """Start the call; its errors are raised by the future.

        Raises:
            UsageError: not a request of this method.
        """
        if unknown:
            raise unknown_argument(self.future, unknown)
        options = self.client.call_options(
            self.spec, timeout_s, controller, key, idempotent, False, metadata
        )
        return start(options, request)

    def oneway(
        self,
        request: Request,
        *,
        timeout_s: float | None = None,
        metadata: Mapping[str, str] | None = None,
        controller: ClientController | None = None,
        key: bytes | str | None = None,
        idempotent: bool | None = None,
        **unknown: Never,
    ) -> None:
        """Send the request and return; there is no reply, not even an error of the server.

        Raises:
            RpcError: the request could not even be queued.
            UsageError: not a request of this method, or called on a loop thread.
        """
        if unknown:
            raise unknown_argument(self.oneway, unknown)
        options = self.client.call_options(
            self.spec, timeout_s, controller, key, None, True, metadata, oneway=True
        )
        run(options, request, send_oneway)

    def broadcast(
        self,
        request: Request,
        *,
        timeout_s: float | None = None,
        metadata: Mapping[str, str] | None = None,
        mode: Mode = "first_error",
        idempotent: bool | None = None,
        controller: ClientController | None = None,
        key: bytes | str | None = None,
        **unknown: Never,
    ) -> dict[str, Any]:
        """Call all servers at once and wait for them; see `RpcClient.broadcast`.

        Raises:
            RpcError: the first failure; or no registry has answered which servers there are.
            UsageError: not a request of this method, a bad mode, or called on a loop thread.
        """
        if unknown:
            raise unknown_argument(self.broadcast, unknown)
        options = self.client.call_options(
            self.spec, timeout_s, controller, key, idempotent, True, metadata
        )
        found: dict[str, Any] = run(options, request, partial(broadcast, mode))
        return found


class ServerStreamingMethod(MethodBase[Request, Response]):
    """A method with a stream of responses."""

    def __call__(
        self, request: Request, **options: Unpack[StreamArguments]
    ) -> StreamCall[Request, Response]:
        """Start the call, and return an iterator of its responses."""
        return StreamCall(Exchange(self.options(**options), request))


class ClientStreamingMethod(MethodBase[Request, Response]):
    """A method with a stream of requests."""

    def __call__(self, requests: Iterable[Request], **options: Unpack[StreamArguments]) -> Response:
        """Send the requests, and return the response.

        Unless they are a list or a tuple, another thread reads them, so that the call ends at its
        deadline even while their source blocks.

        Raises:
            RpcError: the call failed. What the iterator raises cancels it, and is passed on.
        """
        return waited(self._start(requests, type(requests) in (list, tuple), options))  # type: ignore[no-any-return]

    def future(
        self, requests: Iterable[Request], **options: Unpack[StreamArguments]
    ) -> CallFuture[Response]:
        """Start the call; another thread sends the requests, and the future raises the errors."""
        return self._start(requests, False, options)

    def _start(
        self, requests: Iterable[Request], here: bool, options: StreamArguments
    ) -> CallFuture[Response]:
        return start_upload(Exchange(self.options(**options), None), requests, here)


class BidiStreamingMethod(MethodBase[Request, Response]):
    """A method with streams both ways."""

    def __call__(
        self, requests: Iterable[Request] | None = None, **options: Unpack[StreamArguments]
    ) -> StreamCall[Request, Response]:
        """Start the call. A thread sends `requests`; without them, use `StreamCall.send`."""
        return StreamCall(Exchange(self.options(**options), None), requests)


class Stub:
    """The methods of one service, named as in the .proto. Made by `RpcClient.stub`."""

    _KINDS: ClassVar[tuple[type[MethodBase], ...]] = (
        StubMethod,
        ServerStreamingMethod,
        ClientStreamingMethod,
        BidiStreamingMethod,
    )

    def __init__(self, client: StubOwner, descriptor: ServiceDescriptor) -> None:
        if not isinstance(descriptor, ServiceDescriptor):
            raise UsageError(
                f"stub() takes a service descriptor, not {with_article(type(descriptor).__name__)};"
                ' such as echo_pb2.DESCRIPTOR.services_by_name["EchoService"]'
            )
        self._name = descriptor.full_name
        self._client = client
        self._descriptor = descriptor
        self._methods = {
            each.name: self._KINDS[2 * each.client_streaming + each.server_streaming](client, each)
            for each in descriptor.methods
        }
        # `stub.import` is a syntax error: such a method can be written `stub.import_` too
        spelled = {f"{name}_": each for name, each in self._methods.items() if iskeyword(name)}
        self.__dict__.update(spelled | self._methods)

    def __getattr__(self, name: str) -> StubMethod:
        methods = ", ".join(self.__dict__.get("_methods", ()))
        raise AttributeError(f"service {self._name} has no method {name!r}; methods: {methods}")

    def __reduce__(self) -> tuple[Any, ...]:
        """Describe the stub by its generated module; a copy has a client of its own.

        Raises:
            UsageError: the service is of no generated module, so other processes cannot find it.
        """
        for name, module in list(sys.modules.items()):
            # `__main__` may import the descriptor too, and is another module elsewhere
            if name == "__main__" or not isinstance(module, ModuleType):
                continue
            if vars(module).get("DESCRIPTOR") == self._descriptor.file:
                return _copied_stub, (self._client, name, self._descriptor.name)
        raise UsageError(
            f"a stub of {self._name} cannot be pickled, since its descriptor is of no generated"
            " module: pickle the client, and call its stub() where it arrives"
        )


def _copied_stub(client: StubOwner, module: str, service: str) -> Stub:
    """Make a copied stub of the service in a generated module."""
    stub: Stub = client.stub(import_module(module).DESCRIPTOR.services_by_name[service])
    return stub
