"""HTTP/1 on a server's port: calls, pages and CONNECT, one request at a time, answered in order.

`routes` decides what a request asks for, and makes its reply.
"""

from functools import partial
from typing import Any, Final

from libevrpc.errors import Errno, RpcError, StatusCode
from libevrpc.net.pieces import Frame
from libevrpc.protocols.detection import AdapterContext, ProtocolAdapter
from libevrpc.protocols.engine import Callee, Features, Outcome, ReplyExtras, Response, ServerEngine
from libevrpc.protocols.events import (
    Close,
    Handshake,
    Later,
    Request,
    StreamClosed,
    Switch,
    Writable,
)
from libevrpc.protocols.http.call_mapping import bearer_of, is_from_brpc
from libevrpc.protocols.http.event_stream import COMMENT, EVENTS_REPLY, message_event
from libevrpc.protocols.http.http1 import CONTINUE, REQUEST_STARTS, HttpConnection, probe_http
from libevrpc.protocols.http.messages import (
    HttpFault,
    HttpHead,
    HttpLimits,
    HttpReply,
    HttpRequest,
    SentReply,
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

REFUSED_BODY_BYTES_MAX: Final = 64 * 1024
"""The body of a refused request is read up to this length, so that its connection stays usable."""
_ENDED: Final = RpcError(StatusCode.CANCELLED, "the call has ended")
"""Ends the stream of an answered call. A stream raises only copies of it."""


def http_adapter(context: AdapterContext, routes: HttpRoutes) -> ProtocolAdapter:
    """Return the adapter of one server, whose `routes` HTTP/2 shares."""
    open_engine = partial(HttpServer, context, routes)
    return ProtocolAdapter("http", False, probe_http, open_engine)


class HttpServer(ServerEngine):
    """HTTP on one connection; see `ServerEngine`.

    A request is read to its end and answered before the next one is looked at. While a call runs,
    what follows is kept.
    """

    __slots__ = (
        "_awaits_room",
        "_connection",
        "_context",
        "_going_away",
        "_held",
        "_last_stream_id",
        "_routes",
        "_stream_id",
        "_stream_parts",
        "_target",
    )

    features = Features(
        metadata=True, compression=True, ordered=True, closes_by_reply=True, events=True
    )

    def __init__(self, context: AdapterContext, routes: HttpRoutes) -> None:
        super().__init__(limits := context.limits)
        self._context = context
        self._routes = routes
        self._connection = HttpConnection(
            HttpLimits(limits.header_bytes_max, limits.body_bytes_max)
        )
        self._target: Target | None = None  # of the request read now
        self._going_away = False
        self._held: bytearray | None = None  # what has arrived since a call began to run
        self._last_stream_id = 0
        self._stream_id = 0  # of the stream whose events are being sent
        self._stream_parts: list[bytes] = []  # `data_to_send` makes one chunk of them
        self._awaits_room = False

    # -- requests ---------------------------------------------------------------------------

    @property
    def partial(self) -> bool:
        """See `Engine`."""
        return self._connection.begun and not self._connection.whole

    @property
    def held_bytes(self) -> int:
        """See `ServerEngine`."""
        return len(self._held or b"")

    def receive(self, data: bytes) -> None:
        """See `Engine`."""
        connection = self._connection
        if self._held is not None:
            self._held += data
        elif connection.closing:
            return
        elif not (connection.begun or self._target is None or data.startswith(REQUEST_STARTS)):
            self._switch(data)  # the last request is answered, and any protocol may follow
        else:
            connection.receive(data)
            while (item := connection.next()) is not None:
                if isinstance(item, HttpHead):
                    self._on_head(item)
                elif isinstance(item, HttpFault):
                    reply = refusal(Errno.BAD_REQUEST, item.text, status=item.status)
                    self._refuse(reply, item.path, close=True)
                else:
                    self._on_request(item)

    def _switch(self, data: bytes, engine: ServerEngine | None = None) -> None:
        """Pass `data` to another engine; without one, have its protocol detected."""
        self._target = None
        self.events.append(Switch(data, engine))

    def go_away(self, reason: str) -> bool:
        """See `ServerEngine`. HTTP's own notice is `Connection: close` in the next answer."""
        self._going_away = True
        return False

    def time_out(self) -> bool:
        """See `ServerEngine`."""
        if not self.partial:
            return False
        reply = refusal(Errno.TIMED_OUT, "the request took too long to arrive", status=408)
        self._answer(reply, close=True)
        return True

    def _on_head(self, head: HttpHead) -> None:
        """Find what a request asks for; refuse it at once if its body would be read in vain."""
        target = self._target = self._routes.find(head)
        is_long = int(head.headers.get("content-length", "0")) > REFUSED_BODY_BYTES_MAX
        if not (head.waits or is_long or "transfer-encoding" in head.headers):
            return
        if (refused := self._routes.early_refusal(head, target)) is not None:
            self._refuse(refused, head.path if head.method == "POST" else None)
        elif head.waits:
            self.output.append(CONTINUE)
            self.events.append(Handshake(bearer_of(head.headers), precedes_call=True))
        else:  # the body may take long to arrive
            self.events.append(Handshake(bearer_of(head.headers)))

    def _on_request(self, request: HttpRequest) -> None:
        target, head = self._target, request.head
        assert target is not None
        if isinstance(target, HttpCall):
            self._held = bytearray(self._connection.behind)
            self._last_stream_id += 1
            made = request_of(self, request, target)
            self._routes.offer_stream(made, self._last_stream_id)
            self.events.append(made)
        elif isinstance(target, MonitorPage):
            self._held = bytearray(self._connection.behind)
            answer = partial(self._answer_page, head)
            self.events.append(self._routes.page_request(target, request, answer))
        elif isinstance(target, Upgrade):
            self.output.append(target.greeting)
            self.events.append(Handshake(precedes_call=True))
            self._switch(self._connection.rest(), target.open(bearer_of(head.headers) or b""))
        elif isinstance(target, HttpReply):
            self._refuse(target, head.path if head.method == "POST" else None)
        else:
            self.events.append(Handshake())
            self._answer(reply_of_page(target, request))

    def _refuse(self, reply: HttpReply, path: str | None, *, close: bool = False) -> None:
        """Answer a request that is not executed; it is counted if it has the `path` of a call."""
        self.events.append(Handshake())
        if path is not None and (rejected := self._routes.rejected(self, reply, path)):
            self.events.append(rejected)
        self._answer(reply, close=close)

    def _answer_page(self, head: HttpHead, reply: HttpReply) -> None:
        self.events.append(Handshake(page_token_of(head)))
        self._answer(reply)

    def _answer(self, reply: HttpReply, *, close: bool = False) -> None:
        self._send(self._routes.as_sent(self._connection.head, reply), close)

    def _send(self, reply: SentReply, close: bool) -> None:
        """Send the one answer to the request, and go on with what came behind it."""
        connection = self._connection
        close = close or self._is_last(connection.head)
        self.output.append(connection.respond(reply, close=close))
        self._go_on()

    def _go_on(self) -> None:
        connection = self._connection
        if connection.closing:
            self._held = None
            self.events.append(Close())
            return
        rest = connection.rest()
        if self._held is None:
            if rest:
                self._switch(rest)
        elif self._held:  # this thread may be a worker, and a page that follows needs the loop
            self.events.append(Later(0.0, self._resume))
        else:
            self._held = None

    def _resume(self) -> None:
        held, self._held = bytes(self._held or b""), None
        self._switch(held)

    def _is_last(self, head: HttpHead | None) -> bool:
        """Return True if the connection ends with the answer to this request.

        brpc's authenticators send their credential with the first request of a connection only
        (FightAuthentication in controller.cpp), and here it counts for that request alone: a proxy
        may send the requests of many callers on one connection. So each gets a new connection.
        """
        if self._context.stopping() or self._going_away:
            return True
        if head is None or "authorization" not in head.headers or not is_from_brpc(head.headers):
            return False
        return not self._context.token_fits(b"")

    # -- replies ----------------------------------------------------------------------------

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
        connection = self._connection
        if request.streams is not None:
            self.events.append(StreamClosed(request.stream_id, _ENDED, drop=True))
            if not isinstance(outcome, RpcError):
                self.accept_stream(request)
        self._last_stream_id += 1  # No stream of this request can be accepted any more.
        if not self._stream_id:
            self._send(self._routes.reply_of_outcome(request, outcome), False)
            return
        self._stream_id = 0
        self._stream_parts.append(last_event_of(outcome))
        self.output.append(connection.part(self._stream_parts) + connection.end_body())
        self._go_on()

    # -- server-sent events -----------------------------------------------------------------

    def accept_stream(self, request: Request) -> None:
        """See `ServerEngine`."""
        if request.stream_id == self._last_stream_id and not self._stream_id:
            self._stream_id = request.stream_id
            head = self._connection.head
            reply = self._routes.as_sent(head, EVENTS_REPLY)
            self.output.append(self._connection.begin_body(reply, close=self._is_last(head)))

    def has_room(self, stream_id: int) -> bool:
        """See `Engine`. There is no window, so only the transport can be full."""
        if not self.round_bytes:
            # Room may appear right now. Setting this before the second read ensures that either
            # that read finds the room, or `data_to_send` reports `Writable`.
            self._awaits_room = True
        return bool(self.round_bytes)

    def data_to_send(self) -> list[Frame]:
        """See `Engine`."""
        if self._awaits_room and self.round_bytes:
            self._awaits_room = False
            self.events.append(Writable(self._stream_id))
        output = self.output
        self.output = []
        if self._stream_parts:
            output.append(self._connection.part(self._stream_parts))
        return output

    def send_message(self, stream_id: int, data: bytes) -> None:
        """See `Engine`."""
        if stream_id == self._stream_id:
            self._stream_parts.append(message_event(data))

    def keep_alive(self) -> None:
        """See `ServerEngine`."""
        if self._stream_id:
            self._stream_parts.append(COMMENT)
