"""The server's end of TinyRPC and gee-rpc; see `codec` for the protocol.

Plain objects are called: `Foo.Sum` is the method `Sum` of the object that is served as `Foo`.
A method with one parameter gets the body, as its type hint says; one with several gets the fields
of a struct as keywords.
"""

from dataclasses import dataclass
from functools import partial
from typing import Any

from libevrpc.encoding.hints import is_record
from libevrpc.encoding.protobufs import ContentType
from libevrpc.errors import ERROR_TEXT_BYTES_MAX, Errno, ProtocolError, RpcError
from libevrpc.protocols.detection import AdapterContext, Probe, ProtocolAdapter
from libevrpc.protocols.engine import (
    EXPIRED,
    IDLE,
    Callee,
    MissingMethod,
    Outcome,
    ReplyExtras,
    Response,
    ServerEngine,
)
from libevrpc.protocols.events import Broken, Close, Handshake, Head, Rejected, Request
from libevrpc.protocols.http.pages import Upgrade
from libevrpc.protocols.tinyrpc.bodies import Body, PlainBody, converter_with_zeros, gob_schema
from libevrpc.protocols.tinyrpc.codec import (
    DIALECTS,
    FEATURES,
    STOPPING,
    Dialect,
    ServerCodec,
    TooLongMessageError,
    go_duration,
)

_NS_PER_MS = 1_000_000


def tinyrpc_adapter(dialect: Dialect, context: AdapterContext) -> ProtocolAdapter:
    """Return the adapter of one server; HTTP's CONNECT then leads to both dialects."""
    pages = context.pages
    for each, spelling in DIALECTS.items():
        if spelling.connect_path not in pages._upgrades_:
            greeting = f"HTTP/1.0 {spelling.connected}\n\n".encode()
            opener = partial(TinyServer, each, context)
            pages._add_upgrade_(spelling.connect_path, Upgrade(greeting, opener))
    return ProtocolAdapter(dialect, True, _probe, partial(TinyServer, dialect, context, b""))


def _probe(data: bytes) -> Probe:
    """Return whether these bytes begin a JSON object, and no frame of a binary protocol."""
    return Probe.YES if data[0] == 0x7B and data[1] in b'" \t\r\n}' else Probe.NO


@dataclass(slots=True)
class _Call:
    """What the reply needs of its request.

    Attributes:
        name: service and method as they were sent.
        body: the argument; None if it was too long: the connection closes behind the answer.
    """

    name: str
    seq: int
    body: Body | None


class TinyServer(ServerEngine):
    """TinyRPC on one connection; see `ServerEngine`.

    Args:
        dialect: which of the two protocols.
        context: of the server.
        token: the client's, from the request with CONNECT; empty: none.
    """

    __slots__ = ("_codec", "_context", "_ended", "_goaway_sent", "_timeout_ms", "_token")

    features = FEATURES

    def __init__(self, dialect: Dialect, context: AdapterContext, token: bytes) -> None:
        super().__init__(context.limits)
        self._codec = ServerCodec(dialect, context.limits.body_bytes_max)
        self._context = context
        self._token = token or None
        self._timeout_ms = 0
        self._ended = self._goaway_sent = False

    # -- requests -----------------------------------------------------------------------

    @property
    def partial(self) -> bool:
        """See `Engine`."""
        return not self._ended and self._codec.partial

    def receive(self, data: bytes) -> None:
        """See `Engine`."""
        if self._ended:
            return
        try:
            if self._codec.feed(data):
                self._shake_hands()
            while (message := self._codec.next_message()) is not None:
                header, body = message.header, message.body
                self.events.append(self._request(_Call(header.ServiceMethod, header.Seq, body)))
        except TooLongMessageError as exc:
            self._ended = True
            request = self._request(_Call(exc.header.ServiceMethod, exc.header.Seq, None))
            self.events.append(Rejected(request, RpcError.from_errno(Errno.BAD_REQUEST, str(exc))))
        except ProtocolError as exc:
            self._ended = True
            self.events.append(Broken(exc))

    def go_away(self, reason: str) -> bool:
        """Send an error for call 0, which no client makes. See `ServerEngine`.

        Our clients read it as the stop of the server, or with the method `IDLE` as the end of this
        connection only. Go's clients ignore it.
        """
        if not (self._goaway_sent or self._ended or self._codec.option is None):
            self._goaway_sent = True
            method = "" if self._context.stopping() else IDLE
            self.output.append(self._codec.error(method, 0, STOPPING))
        return self._goaway_sent

    def _shake_hands(self) -> None:
        option = self._codec.option
        assert option is not None
        self._timeout_ms = -(-option.handle_timeout_ns // _NS_PER_MS)
        if answer := self._codec.option_answer():  # gee-rpc has none
            self.output.append(answer)
        self.events.append(Handshake(self._token, precedes_call=True))

    def _request(self, call: _Call) -> Request:
        service, _, method = call.name.rpartition(".")
        payload = b"" if call.body is None else call.body.data
        request = Request(self, Head(service, method), call.seq, self._timeout_ms, payload)
        request.token, request.state = self._token, call
        return request

    # -- replies ------------------------------------------------------------------------

    def decode(self, entry: Callee, request: Request) -> tuple[list[Any], dict[str, Any]]:
        """See `ServerEngine`."""
        call: _Call = request.state
        assert call.body is not None
        shape = entry.shape
        if shape is None:
            text = f"{entry.service} is a protobuf service: TinyRPC calls plain objects"
            raise RpcError.from_errno(Errno.BAD_REQUEST, text)
        if shape.takes_nothing:
            return [], {}
        # gob leaves zeros out. In JSON and msgpack, a typed service's own rules hold.
        by_schema = not (shape.checked and isinstance(call.body, PlainBody))
        hint = shape.argument if by_schema and gob_schema(shape.argument) else None
        try:
            value = call.body.decode(hint)
            if hint is None and is_record(shape.argument) and not shape.checked:
                empty = value is None and call.body.named
                value = converter_with_zeros(shape.argument, True)({} if empty else value)
        except ProtocolError as exc:
            text = f"argument of {call.name}: {exc}"
            raise RpcError.from_errno(Errno.BAD_REQUEST, text) from None
        by_name = not shape.single and call.body.named
        positional = [] if by_name else [value]
        keywords: dict[str, Any] = value if by_name else {}
        is_json = _is_json(call.body)
        if shape.checked:
            from libevrpc.encoding.typed.codec import encode
            from libevrpc.encoding.typed.writing import JSON, MSGPACK

            kind = JSON if is_json else MSGPACK
            _, keywords = entry.decode(encode(positional or keywords or {}, kind), kind)
            # gob has built the object already, and its `__post_init__` must apply only once.
            return [], keywords if hint is None else {shape.names[0]: value}
        if is_json and hint is None and shape.byte_arguments:
            return shape.byte_arguments.from_json(positional, keywords)
        return positional, keywords

    def encode(
        self, entry: Callee, request: Request, result: Any, extras: ReplyExtras | None
    ) -> Response:
        """See `ServerEngine`."""
        shape = entry.shape
        hint = shape and gob_schema(shape.result)
        if shape and shape.checked:
            result = shape.checked(result, bool(hint))
        try:
            body = self._codec.encode_body(result, hint)
        except ProtocolError as exc:
            text = f"result of {request.state.name}: {exc}"
            raise RpcError.from_errno(Errno.BAD_RESPONSE, text) from None
        return Response(len(body), body)

    def reply_type(self, entry: Callee, request: Request) -> int:
        """See `ServerEngine`. `ObjectShape.checked` gives the values of msgpack."""
        return ContentType.MSGPACK

    def respond(self, request: Request, outcome: Outcome) -> None:
        """See `ServerEngine`. An error is its text, with an empty body."""
        call: _Call = request.state
        if isinstance(outcome, Response):
            self.output.append(self._codec.reply(call.name, call.seq, outcome.data))
            return
        assert isinstance(outcome, RpcError)
        text = self._error_text(request, outcome)[:ERROR_TEXT_BYTES_MAX]
        # The text may have a surrogate, which UTF-8 cannot express.
        text = text.encode(errors="replace").decode()
        self.output.append(self._codec.error(call.name, call.seq, text))
        if call.body is None:
            self.events.append(Close())

    def _error_text(self, request: Request, error: RpcError) -> str:
        """Return the text that the original servers send for such an error."""
        call: _Call = request.state
        if error.errno in (Errno.NO_SERVICE, Errno.NO_METHOD):
            found = self._context.find_method(request.service, request.method)
            if isinstance(found, MissingMethod):
                if "." not in call.name:
                    return f"rpc server: service/method request ill-formed: {call.name}"
                if found.service_known:
                    return f"rpc server: can't find method {request.method}"
                return f"rpc server: can't find service {request.service}"
        option = self._codec.option
        if error.text == EXPIRED and option is not None and option.handle_timeout_ns:
            span = go_duration(option.handle_timeout_ns)
            return f"rpc server: request handle timeout: expect within {span}"
        if error.text == STOPPING and error.errno != Errno.STOPPING:
            # A handler's error, perhaps from a server that it called. By this text alone, our
            # clients would repeat a call that was executed.
            return f"{error.code.name}: {error.text}"
        return error.text


def _is_json(body: Body | None) -> bool:
    return isinstance(body, PlainBody) and not body.packed
