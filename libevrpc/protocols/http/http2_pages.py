"""Pages and calls of plain HTTP on the streams of an HTTP/2 connection, beside those of gRPC."""

import re
from dataclasses import dataclass
from functools import partial
from typing import Any, Protocol

from libevrpc.errors import Errno, RpcError
from libevrpc.protocols.detection import AdapterContext
from libevrpc.protocols.engine import (
    STREAM_UNSENT_BYTES,
    Callee,
    Engine,
    Features,
    Outcome,
    ReplyExtras,
    Response,
    ServerEngine,
)
from libevrpc.protocols.events import Handshake, Rejected, Request
from libevrpc.protocols.http.event_stream import EVENTS_REPLY
from libevrpc.protocols.http.memo import Memo
from libevrpc.protocols.http.messages import (
    BARE_STATUSES,
    Headers,
    HttpHead,
    HttpReply,
    HttpRequest,
    SentReply,
    path_and_query,
    sent_body,
    sent_headers,
)
from libevrpc.protocols.http.pages import MonitorPage, Upgrade
from libevrpc.protocols.http.routes import (
    HttpCall,
    HttpRoutes,
    Target,
    last_event_of,
    page_token_of,
    refusal,
    reply_of_page,
    request_of,
)
from libevrpc.protocols.http2.fields import CONNECTION_HEADERS
from libevrpc.protocols.http2.hpack import Field
from libevrpc.protocols.http2.sending import SHORT_BYTES

_CONTROL = re.compile(r"[\x00-\x08\x0a-\x1f\x7f]")
_TARGET = re.compile(r"\*|/[!-~]*")


class ReplyWriter(Protocol):
    """Writes replies to the streams of the connection."""

    def has_room_for(self, stream_id: int, size: int, own_bytes: int) -> bool:
        """Return whether a response may wait; up to `own_bytes` a stream always may."""

    def send_reply(self, stream_id: int, fields: list[Field], body: bytes) -> None:
        """Send the whole answer to a request, unless its stream has ended."""

    def expect_events(self, stream_id: int) -> None:
        """Report the room and the end of a stream from now on: its call sends messages."""

    def begin_events(self, stream_id: int, fields: list[Field]) -> None:
        """Send the head of an answer whose body follows in parts, unless that is done or over."""

    def end_events(self, stream_id: int, last_event: bytes) -> bool:
        """End such an answer; return False if it has not begun."""


@dataclass(frozen=True, slots=True)
class Exchange:
    """A request whose body is still to come."""

    stream_id: int
    head: HttpHead
    target: Target


class Http2Pages(ServerEngine):
    """The engine of those requests. Its carrier reads and writes, and its steps run as that one's.

    Its features are those of HTTP/1, so that a call behaves alike over both versions.
    """

    __slots__ = ("_replies", "_routes", "carrier")

    features = Features(
        metadata=True,
        compression=True,
        ordered=True,
        events=True,
        call_buffer_bytes=STREAM_UNSENT_BYTES,
    )

    def __init__(
        self, context: AdapterContext, routes: HttpRoutes, carrier: Engine, replies: ReplyWriter
    ) -> None:
        super().__init__(context.limits)
        self._routes = routes
        self.carrier = carrier
        self._replies = replies

    def receive(self, data: bytes) -> None:
        """See `Engine`."""
        raise AssertionError("the carrier reads")

    def begin(
        self, stream_id: int, fields: list[Field], overlong: RpcError | None, length: int | None
    ) -> Exchange | None:
        """Take the head of a request; return None if it is refused without its body.

        Args:
            stream_id: of the request.
            fields: its header block, which is not malformed.
            overlong: the error of a block that is too long.
            length: of the body, if it is announced.
        """
        head = _head_of(fields)
        limit = self.limits.body_bytes_max
        target = self._routes.find(head)
        if overlong is not None:
            target = refusal(Errno.BAD_REQUEST, overlong.text, status=431)
        elif text := _fault_of(fields):
            target = refusal(Errno.BAD_REQUEST, text)
        elif (length or 0) > limit:
            target = refusal(
                Errno.BAD_REQUEST, f"body of {length} bytes, limit {limit}", status=413
            )
        exchange = Exchange(stream_id, head, target)
        if (refused := self._routes.early_refusal(head, target)) is None:
            return exchange
        if isinstance(target, HttpCall):  # for its token: the server logs and answers that
            request = request_of(self, HttpRequest(head, b""), target, stream_id)
            error = RpcError.from_errno(Errno.UNAUTHENTICATED, "send Authorization: Bearer")
            self.carrier.events.append(Rejected(request, error))
        else:
            self._refuse(exchange, refused)
        return None

    def complete(self, exchange: Exchange, body: bytes) -> bool:
        """Serve a whole request; return True if it has become a call."""
        target = exchange.target
        http = HttpRequest(exchange.head, body)
        # `begin` has answered the first kind, and a CONNECT of HTTP/2 has no path for the second.
        assert not isinstance(target, HttpReply | Upgrade)
        if isinstance(target, HttpCall):
            request = request_of(self, http, target, exchange.stream_id)
            self._routes.offer_stream(request, exchange.stream_id)
            if request.streams is not None:
                self._replies.expect_events(exchange.stream_id)
            self.carrier.events.append(request)
        elif isinstance(target, MonitorPage):
            answer = partial(self._answer_page, exchange, page_token_of(exchange.head))
            self.carrier.events.append(self._routes.page_request(target, http, answer))
        else:
            self._answer_page(exchange, None, reply_of_page(target, http))
        return isinstance(target, HttpCall)

    def fail(self, exchange: Exchange, error: RpcError) -> None:
        """Refuse a request whose body is too slow or too long."""
        errno, status = (
            (error.errno, 408) if error.errno == Errno.TIMED_OUT else (Errno.BAD_REQUEST, 413)
        )
        self._refuse(exchange, refusal(errno, error.text, status=status))

    def _refuse(self, exchange: Exchange, reply: HttpReply) -> None:
        head = exchange.head
        self.carrier.events.append(Handshake())
        if head.method == "POST" and (rejected := self._routes.rejected(self, reply, head.path)):
            self.carrier.events.append(rejected)
        self._send(exchange.stream_id, head, self._routes.as_sent(head, reply))

    def _answer_page(self, exchange: Exchange, token: bytes | None, reply: HttpReply) -> None:
        self.carrier.events.append(Handshake(token))
        if not self._replies.has_room_for(exchange.stream_id, len(reply.body), SHORT_BYTES):
            reply = refusal(Errno.OVERCROWDED, "too many responses wait (unsent_bytes_max)")
        self._send(exchange.stream_id, exchange.head, self._routes.as_sent(exchange.head, reply))

    def _send(self, stream_id: int, head: HttpHead, reply: SentReply) -> None:
        fields = _fields_of(reply)
        if reply.status not in BARE_STATUSES:
            fields.append(("content-length", str(len(reply.body))))
        self._replies.send_reply(stream_id, fields, sent_body(reply, head.method))

    def accept_stream(self, request: Request) -> None:
        """See `ServerEngine`."""
        fields = _fields_of(self._routes.as_sent(request.state[1].head, EVENTS_REPLY))
        self._replies.begin_events(request.stream_id, fields)

    def decode(self, entry: Callee, request: Request) -> Any:
        """See `ServerEngine`."""
        return self._routes.decode(entry, request)

    def encode(
        self, entry: Callee, request: Request, result: Any, extras: ReplyExtras | None
    ) -> bytes | Response:
        """See `ServerEngine`."""
        return self._routes.encode(entry, request, result, extras)

    def reply_type(self, entry: Callee, request: Request) -> int:
        """See `ServerEngine`."""
        return self._routes.reply_type(entry, request)

    def respond(self, request: Request, outcome: Outcome) -> None:
        """See `ServerEngine`."""
        if request.streams is not None:
            if not isinstance(outcome, RpcError):
                self.accept_stream(request)
            if self._replies.end_events(request.stream_id, last_event_of(outcome)):
                return
        reply = self._routes.reply_of_outcome(request, outcome)
        self._send(request.correlation_id, request.state[1].head, reply)


def _reply_fields(headers: Headers) -> tuple[Field, ...]:
    """Return those headers of a reply that HTTP/2 allows."""
    fields = [
        (name.decode().lower(), value.decode("latin-1")) for name, value in sent_headers(headers)
    ]
    return tuple(each for each in fields if each[0] not in CONNECTION_HEADERS and each[0] != "te")


_FIELDS = Memo(_reply_fields)


def _fields_of(reply: SentReply) -> list[Field]:
    return [(":status", str(reply.status)), *_FIELDS[reply.headers]]


def _fault_of(fields: list[Field]) -> str:
    """Return why HTTP/1.1 would refuse a request that HTTP/2 can carry; empty: it would not."""
    if any(_CONTROL.search(value) for _, value in fields):
        return "a header has a control character in its value"
    if not _TARGET.fullmatch(dict(fields).get(":path", "/")):
        return "the path must begin with a slash, and be ASCII without spaces"
    hosts = {value.lower() for name, value in fields if name in (":authority", "host")}
    return "" if len(hosts) == 1 else "send :authority or Host; both must be the same"


def _head_of(fields: list[Field]) -> HttpHead:
    """Return the head that the request would have over HTTP/1.1 (RFC 9113, 8.2.3 and 8.3.1)."""
    values: dict[str, list[str]] = {}
    for name, value in fields:
        values.setdefault(name, []).append(_decoded(value.strip(" \t")))
    headers = {
        name: ("; " if name == "cookie" else ", ").join(each) for name, each in values.items()
    }
    if ":authority" in headers:
        headers["host"] = headers.pop(":authority")
    headers.pop(":scheme", None)
    method = headers.pop(":method")
    path, query = path_and_query(headers.pop(":path", ""))
    waits = headers.get("expect", "").lower() == "100-continue"
    return HttpHead(method, path, query, "2", headers, waits)


def _decoded(value: str) -> str:
    try:
        return value.encode("latin-1").decode()
    except UnicodeDecodeError:
        return value
