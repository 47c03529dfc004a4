"""`Methods`: makes the entries of a server from grpcio's handlers and interceptors."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple, cast

import grpc
from google.protobuf import descriptor_pool
from google.protobuf.descriptor import MethodDescriptor, ServiceDescriptor

from libevrpc.encoding.protobufs import JsonRules, format_text, message_class, parse_text
from libevrpc.errors import Errno, RpcError, StatusCode
from libevrpc.grpc.options import too_long
from libevrpc.grpc.serving.contexts import Convert, metadata_of, path_of
from libevrpc.grpc.serving.handlers import Runner, deserialize, serialize, streams_of
from libevrpc.grpc.serving.options import CallOptions
from libevrpc.observe.failures import get_logger
from libevrpc.protocols.engine import NOT_FOUND, NotServedError
from libevrpc.protocols.metadata import Metadatum
from libevrpc.server.calls.controller import ServerController
from libevrpc.server.services.methods import FALLBACK, FALLBACK_STREAMS, MethodEntry
from libevrpc.server.services.offers import ObjectOffer, Offer

log = get_logger(__name__)

Handler = Any
"""A `grpc.RpcMethodHandler`, which is generic for type checkers only."""

_FIXED_HANDLERS = type(grpc.method_handlers_generic_handler("", {}))
"""The generic handler of generated code. Its answers depend on nothing but the path."""


class HandlerCallDetails(NamedTuple):
    """What generic handlers and interceptors get to know of a call."""

    method: str
    invocation_metadata: tuple[Metadatum, ...]


class Methods:
    """The handlers of one server. They are added by one thread at a time.

    A method whose handler is the same for all calls gets an ordinary entry. All others look their
    handler up for each call, on the thread that then runs it.

    Args:
        interceptors: grpcio's, the first one outermost.
    """

    def __init__(self, options: CallOptions, interceptors: Sequence[Any], json: JsonRules) -> None:
        self._options = options
        self._interceptors = interceptors
        self._json = json
        self._generic: list[grpc.GenericRpcHandler] = []
        self._registered: dict[str, Handler] = {}  # by path, as the next two
        self._known: dict[str, Handler] = {}
        self._shadowed: set[str] = set()  # an earlier generic handler may answer instead
        self._is_open = bool(interceptors)  # there may be methods that are not known
        self._served: dict[str, set[str]] = {}  # the paths that have an entry, by service
        self._removed: set[str] = set()  # services

    def add_generic(self, handlers: Iterable[grpc.GenericRpcHandler]) -> None:
        """Add handlers behind the others; raise AttributeError as grpcio does for a wrong one."""
        for each in (given := list(handlers)):
            if not hasattr(each, "service"):
                raise AttributeError(f"{each!r} is no grpc.GenericRpcHandler: it lacks service()")
        for each in given:
            self._generic.append(each)
            fixed = (
                getattr(each, "_method_handlers", None) if type(each) is _FIXED_HANDLERS else None
            )
            if fixed is None:
                self._is_open = True
                continue
            if self._is_open:
                self._shadowed |= fixed.keys() - self._known.keys()
            self._known = fixed | self._known

    def add_registered(self, service: str, handlers: Mapping[str, Handler]) -> None:
        """Add handlers that come before all generic ones."""
        by_path = {f"/{service}/{method}": each for method, each in handlers.items()}
        self._registered |= by_path
        self._known |= by_path
        self._shadowed -= by_path.keys()

    def known(self, path: str) -> Handler | None:
        """Return the handler that was added for a path by generated code, if any."""
        return self._known.get(path)

    def remove(self, service: str) -> None:
        """Find no handler of a service until it is added again."""
        self._removed.add(service)
        self._generic = [
            each
            for each in self._generic
            if type(each) is not _FIXED_HANDLERS or cast(Any, each).service_name() != service
        ]
        self._served.pop(service, None)
        for path in [each for each in self._known if _service_of(each) == service]:
            del self._known[path]
            self._registered.pop(path, None)

    # -- entries ------------------------------------------------------------------------

    def take_new(self) -> list[tuple[str, Offer | None, list[MethodEntry]]]:
        """Return name, offer and entries of each service that this method has not returned yet."""
        services: dict[str, dict[str, Handler]] = {}
        for path, handler in self._known.items():
            service, _, method = path[1:].rpartition("/")
            if service not in self._served:
                services.setdefault(service, {})[method] = handler
            elif method not in self._served[service]:  # the entries of a service are added once
                self._is_open = True
        new = [self._service(name, handlers) for name, handlers in services.items()]
        self._removed -= services.keys()
        if self._is_open and FALLBACK[0] not in self._served:
            new.append((FALLBACK[0], None, [self._entry(*FALLBACK, None, None)]))
        self._served |= {name: {each.method for each in entries} for name, _, entries in new}
        return new

    def _service(
        self, name: str, handlers: dict[str, Handler]
    ) -> tuple[str, Offer | None, list[MethodEntry]]:
        descriptor = _descriptor_of(name)
        converts = self._options.converts_json
        described = descriptor.methods_by_name if descriptor is not None and converts else {}
        entries = [
            self._entry(name, key, each, described.get(key)) for key, each in handlers.items()
        ]
        offer = ObjectOffer.empty(name)
        for each in entries:
            offer.add_method(each.method, "(bytes)", each.streams)
        return name, descriptor or offer, entries

    def _entry(
        self, service: str, method: str, handler: Handler | None, described: MethodDescriptor | None
    ) -> MethodEntry:
        path = f"/{service}/{method}"
        if handler is None or self._interceptors or path in self._shadowed:
            is_async = self._options.on_loop
            deserializer = None
            serializer = None
            function = self._look_up_async if is_async else self._look_up
        else:
            runner = Runner(handler, self._options, converts=False)
            deserializer = handler.request_deserializer
            serializer = handler.response_serializer
            is_async = runner.is_async
            function = runner.as_handler()
        return MethodEntry(
            service,
            method,
            function,
            takes_controller=True,
            inline=False,
            decode=self._decoder(deserializer, described),
            encode=self._encoder(serializer, described),
            is_async=is_async,
            streams=FALLBACK_STREAMS if handler is None else streams_of(handler),
        )

    def _decoder(
        self, deserializer: Convert | None, described: MethodDescriptor | None
    ) -> Callable[[bytes, int], Any]:
        bytes_max = self._options.receive_bytes_max

        def decode(payload: bytes, content_type: int) -> Any:
            # Over PRPC and HTTP this is the first check, so a long request has already arrived.
            if len(payload) > bytes_max:
                raise too_long(len(payload), bytes_max, "receive", Errno.BAD_REQUEST)
            if content_type and described is not None:  # JSON, or protobuf's text format
                kind = message_class(described.input_type)
                payload = parse_text(kind, payload, content_type, self._json).SerializeToString()
            return deserialize(deserializer, bytes(payload))  # see `new_buffer`

        return decode

    def _encoder(
        self, serializer: Convert | None, described: MethodDescriptor | None
    ) -> Callable[[Any, int], bytes]:
        bytes_max = self._options.send_bytes_max

        def encode(message: Any, content_type: int) -> bytes:
            if len(data := serialize(serializer, message)) > bytes_max:
                raise too_long(len(data), bytes_max, "send", Errno.BAD_RESPONSE)
            if content_type and described is not None:
                parsed = message_class(described.output_type).FromString(data)
                return format_text(parsed, content_type, self._json)
            return data

        return encode

    # -- for each call ------------------------------------------------------------------

    def _look_up(self, request: Any, controller: ServerController) -> Any:
        details = _details_of(controller)
        try:
            handler = self._intercept(0, details)
        except Exception as exc:  # noqa: BLE001 - it is logged
            raise _lookup_error(exc, details) from None
        return self._runner(handler).run(request, controller)

    def _intercept(self, place: int, details: Any) -> Handler | None:
        if place == len(self._interceptors):
            return self._find(details)
        rest = partial(self._intercept, place + 1)
        return self._interceptors[place].intercept_service(rest, details)

    async def _look_up_async(self, request: Any, controller: ServerController) -> Any:
        details = _details_of(controller)
        try:
            handler = await self._intercept_async(0, details)
        except Exception as exc:  # noqa: BLE001 - it is logged
            raise _lookup_error(exc, details) from None
        return await self._runner(handler).run_async(request, controller)

    async def _intercept_async(self, place: int, details: Any) -> Handler | None:
        if place == len(self._interceptors):
            return self._find(details)
        rest = partial(self._intercept_async, place + 1)
        return await self._interceptors[place].intercept_service(rest, details)

    def _find(self, details: Any) -> Handler | None:
        if (handler := self._registered.get(details.method)) is not None:
            return handler
        is_removed = _service_of(details.method) in self._removed
        for generic in () if is_removed else self._generic:
            if (handler := generic.service(details)) is not None:
                return handler
        return None

    def _runner(self, handler: Handler | None) -> Runner:
        if handler is None:
            raise NotServedError.from_errno(Errno.NO_METHOD, NOT_FOUND)
        return Runner(handler, self._options, converts=True)


def _service_of(path: str) -> str:
    return path[1:].rpartition("/")[0]


def _details_of(controller: ServerController) -> HandlerCallDetails:
    return HandlerCallDetails(path_of(controller), metadata_of(controller))


def _lookup_error(error: Exception, details: HandlerCallDetails) -> RpcError:
    """Log an interceptor's exception. Its text is not for a caller who may not be authenticated."""
    if isinstance(error, RpcError):
        return error
    log.error("handler cannot be looked up method=%r", details.method, exc_info=error)
    return RpcError(StatusCode.UNKNOWN, "an interceptor or a generic handler has failed")


def _descriptor_of(service: str) -> ServiceDescriptor | None:
    """Return the descriptor of a service whose generated module is imported."""
    try:
        found: ServiceDescriptor = descriptor_pool.Default().FindServiceByName(service)
    except KeyError:
        return None
    return found
