"""The server's end of TinyRPC and gee-rpc; see `codec` for the protocol.

Plain objects are called: `Foo.Sum` is the method `Sum` of the object that is served as `Foo`.
A method with one parameter gets the body, as its type hint says; one with several gets the fields
of a struct as keywords.
"""

from __future__ import annotations

from collections.abc import Callable, Sized
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from libevrpc.errors import ERROR_TEXT_BYTES_MAX, Errno, ProtocolError, RpcError
from libevrpc.protocols.adapter import (
    EXPIRED,
    AdapterRequest,
    Callee,
    MissingMethod,
    Out,
    Probe,
    ProtocolAdapter,
    SendNow,
    attachment_error,
)
from libevrpc.protocols.adapter_context import AdapterContext
from libevrpc.protocols.events import Broken, Event
from libevrpc.protocols.http.pages import Upgrade
from libevrpc.protocols.prpc.extensions import IDLE
from libevrpc.protocols.tinyrpc.bodies import PlainBody
from libevrpc.protocols.tinyrpc.codec import (
    DIALECTS,
    STOPPING,
    Dialect,
    Message,
    ServerStream,
    TooLongMessageError,
    go_duration,
)

if TYPE_CHECKING:
    from libevrpc.protocols.tinyrpc.bodies import Body

__all__ = ["tinyrpc_adapter"]

_NS_PER_MS = 1_000_000


def tinyrpc_adapter(dialect: Dialect, context: AdapterContext) -> ProtocolAdapter:
    """Return the adapter of one server; HTTP's CONNECT then leads to both dialects."""
    pages = context.pages
    for each, spelling in DIALECTS.items():
        if spelling.connect_path not in pages.upgrades:
            greeting = f"HTTP/1.0 {spelling.connected}\n\n".encode()
            pages.add_upgrade(spelling.connect_path, Upgrade(greeting, _opener(each, context)))
    opened = _opener(dialect, context)
    return ProtocolAdapter(dialect, sticky=True, probe=_probe, open=lambda: opened(b""))


def _opener(dialect: Dialect, context: AdapterContext) -> Callable[[bytes], TinySession]:
    return lambda token: TinySession(dialect, context, token)


def _probe(data: bytes) -> Probe:
    """Return whether these bytes begin a JSON object, and no frame of a binary protocol."""
    return Probe.YES if data[0] == 0x7B and data[1] in b'" \t\r\n}' else Probe.NO


@dataclass(slots=True)
class _Call:
    """What the reply needs of its request.

    Attributes:
        name: service and method as they were sent.
        body: the argument; None if it was too long.
        error: why there is no body; the connection closes behind the answer.
    """

    name: str
    seq: int
    body: Body | None
    error: str = ""


class TinySession:
    """TinyRPC on one connection: the `RequestReader` of its requests and their `ReplyWriter`.

    Args:
        dialect: which of the two protocols.
        context: of the server.
        token: the client's, from the request with CONNECT; empty: none.
    """

    __slots__ = ("_context", "_ended", "_stream", "_timeout_ms", "_token")

    def __init__(self, dialect: Dialect, context: AdapterContext, token: bytes) -> None:
        self._stream = ServerStream(dialect, context.limits.body_bytes_max)
        self._context = context
        self._token = token
        self._timeout_ms = 0
        self._ended = False

    # -- requests -----------------------------------------------------------------------

    @property
    def partial(self) -> bool:
        """True in the middle of a message."""
        return not self._ended and self._stream.partial

    @property
    def buffered_bytes(self) -> int:
        """Bytes kept of the message that is not whole yet."""
        return self._stream.buffered_bytes

    def receive(self, data: bytes) -> tuple[list[Event], None]:
        """Read on. See `RequestReader.receive`."""
        events: list[Event] = []
        if self._ended:
            return events, None
        stream = self._stream
        try:
            if stream.feed(data):
                events.append(self._handshake())
            while (message := stream.next_message()) is not None:
                events.append(self._request(message))
        except TooLongMessageError as exc:
            self._ended = True
            header = exc.header
            call = _Call(header.ServiceMethod, header.Seq, None, str(exc))
            events.append(self._adapter_request(call, b""))
        except ProtocolError as exc:
            self._ended = True
            events.append(Broken(exc))
        return events, None

    def goaway_message(self) -> bytes:
        """Return an error for call 0, which no client makes. See `RequestReader`.

        Our clients read it as the stop of the server, or with the method `IDLE` as the end of this
        connection only. Go's clients ignore it.
        """
        if self._ended or self._stream.option is None:
            return b""
        return self._stream.error("" if self._context.stopping() else IDLE, 0, STOPPING)

    def _handshake(self) -> SendNow:
        option = self._stream.option
        assert option is not None
        self._timeout_ms = -(-option.handle_timeout_ns // _NS_PER_MS)
        # gee-rpc has no answer, but a valid option is the peer's first message all the same
        return SendNow(self._stream.option_answer(), token=self._token)

    def _request(self, message: Message) -> AdapterRequest:
        header, body = message.header, message.body
        return self._adapter_request(_Call(header.ServiceMethod, header.Seq, body), body.data)

    def _adapter_request(self, call: _Call, payload: bytes) -> AdapterRequest:
        service, _, method = call.name.rpartition(".")
        return AdapterRequest(
            self,
            service,
            method,
            payload,
            timeout_ms=self._timeout_ms,
            token=self._token,
            extra=call,
        )

    # -- replies; see `ReplyWriter`, also for the threads ---------------------------------

    def decode(self, entry: Callee, request: AdapterRequest) -> tuple[list[Any], dict[str, Any]]:
        """Return the handler's arguments.

        Raises:
            RpcError: 1003, the body is not what the method takes.
        """
        call: _Call = request.extra
        if call.body is None:
            raise RpcError.from_errno(Errno.BAD_REQUEST, call.error)
        shape = entry.shape
        if shape is None:
            text = f"{entry.service} is a protobuf service: TinyRPC calls plain objects"
            raise RpcError.from_errno(Errno.BAD_REQUEST, text)
        if shape.takes_nothing:
            return [], {}
        try:
            value = call.body.decode(shape.argument if shape.single else None)
        except ProtocolError as exc:
            text = f"argument of {call.name}: {exc}"
            raise RpcError.from_errno(Errno.BAD_REQUEST, text) from None
        by_name = not shape.single and call.body.named
        positional = [] if by_name else [value]
        keywords: dict[str, Any] = value if by_name else {}
        is_json = isinstance(call.body, PlainBody) and not call.body.packed
        if is_json and shape.argument is None and shape.byte_arguments:
            return shape.byte_arguments.from_json(positional, keywords)
        return positional, keywords

    def encode(self, entry: Callee, request: AdapterRequest, result: Any, controller: Any) -> Sized:
        """Encode a result.

        Raises:
            RpcError: 2002, it is not what the method's type hint says, cannot be sent, is too
                long, or has an attachment.
        """
        if controller is not None and controller.response_attachment:
            raise attachment_error()
        hint = None if entry.shape is None else entry.shape.result
        try:
            body = self._stream.encode_body(result, hint)
        except ProtocolError as exc:
            text = f"result of {request.extra.name}: {exc}"
            raise RpcError.from_errno(Errno.BAD_RESPONSE, text) from None
        limit = self._context.limits.body_bytes_max
        if len(body) > limit:
            text = f"reply of {len(body)} bytes, limit {limit}"
            raise RpcError.from_errno(Errno.BAD_RESPONSE, text)
        return body

    def reply(self, request: AdapterRequest, encoded: object) -> Out:
        """Return the bytes of an answer."""
        assert isinstance(encoded, Sized)
        call: _Call = request.extra
        return Out(self._stream.reply(call.name, call.seq, encoded))

    def error(self, request: AdapterRequest, error: RpcError) -> Out:
        """Return the bytes of an error: its text, with an empty body."""
        call: _Call = request.extra
        text = self._error_text(request, error)[:ERROR_TEXT_BYTES_MAX]
        try:
            data = self._stream.error(call.name, call.seq, text)
        except ProtocolError:  # the text has a surrogate, which UTF-8 cannot express
            text = text.encode(errors="replace").decode()
            data = self._stream.error(call.name, call.seq, text)
        # The token comes once per connection, so only a new connection can bring the right one.
        wrong_token = bool(request.auth_error and request.token)
        return Out(data, close=call.body is None or wrong_token)

    def _error_text(self, request: AdapterRequest, error: RpcError) -> str:
        """Return the text that the original servers send for such an error."""
        call: _Call = request.extra
        if call.body is None:
            return call.error
        if error.errno in (Errno.NO_SERVICE, Errno.NO_METHOD):
            found = self._context.find_method(request.service, request.method)
            if isinstance(found, MissingMethod):
                if "." not in call.name:
                    return f"rpc server: service/method request ill-formed: {call.name}"
                if found.service_known:
                    return f"rpc server: can't find method {request.method}"
                return f"rpc server: can't find service {request.service}"
        option = self._stream.option
        if error.text == EXPIRED and option is not None and option.handle_timeout_ns:
            span = go_duration(option.handle_timeout_ns)
            return f"rpc server: request handle timeout: expect within {span}"
        if error.text == STOPPING and error.errno != Errno.STOPPING:
            # A handler's error, perhaps from a server that it called. By this text alone, our
            # clients would repeat a call that was executed.
            return f"{error.code.name}: {error.text}"
        return error.text
