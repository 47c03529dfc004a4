"""HTTP on a server's port: calls, pages and CONNECT, one request at a time, answered in order.

`HttpRoutes` decides by the head of a request what it asks for; `HttpServer` reads the requests of
one connection and writes the replies. `call_mapping` has how a call is expressed in HTTP.
"""

from __future__ import annotations

from collections.abc import Collection
from contextvars import Context
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final

from libevrpc.encoding.compress import CompressType, compress, decompress
from libevrpc.encoding.protobufs import ContentType
from libevrpc.errors import Errno, RpcError
from libevrpc.observe.failures import get_logger
from libevrpc.observe.oneline import visible
from libevrpc.protocols.detection import AdapterContext, ProtocolAdapter
from libevrpc.protocols.engine import (
    Callee,
    Features,
    MissingMethod,
    Outcome,
    ReplyExtras,
    Response,
    ServerEngine,
)
from libevrpc.protocols.events import (
    Close,
    Handshake,
    Head,
    Later,
    PageRequest,
    Rejected,
    Request,
    Switch,
)
from libevrpc.protocols.http.call_mapping import (
    ERROR_HEADER,
    META_PREFIX,
    bearer_of,
    compression_of,
    content_type_of,
    error_body,
    is_from_brpc,
    json_type_of,
    log_id_of,
    media_type_of,
    metadata_of,
    password_of,
    status_of_error,
    timeout_ms_of,
    utf8_json,
)
from libevrpc.protocols.http.http1 import HttpConnection, probe_http
from libevrpc.protocols.http.messages import HttpFault, HttpHead, HttpLimits, HttpReply, HttpRequest
from libevrpc.protocols.http.page_maker import PageMaker
from libevrpc.protocols.http.pages import MethodPage, MonitorPage, Page, Upgrade

log = get_logger(__name__)

DEBUG_PATHS: Final = ("/debug/services", "/debug/tinyrpc", "/debug/geerpc")
"""Where the list of services is: at our own path, and at those of TinyRPC and gee-rpc."""
REFUSED_BODY_BYTES_MAX: Final = 64 * 1024
"""The body of a refused request is read up to this length, so that its connection stays usable."""


def http_adapter(context: AdapterContext) -> ProtocolAdapter:
    """Return the adapter of one server, and add the pages that every server has."""
    routes = HttpRoutes(context)
    return ProtocolAdapter("http", False, probe_http, lambda: HttpServer(context, routes))


# -- what a request asks for ----------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class HttpCall:
    """A call as the head of its request describes it.

    Attributes:
        service, method: as in the path.
        content_type: of the body, and of the reply.
        compression: of the body.
        timeout_ms: how long the caller waits; 0: not given.
        page: the page that the method answers; None for a plain call.
    """

    service: str
    method: str
    content_type: int = 0
    compression: int = 0
    timeout_ms: int = 0
    page: MethodPage | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class _ErrorReply(HttpReply):
    """A reply that reports an error, and keeps it for the server's counters."""

    error: RpcError


_Target = HttpReply | Page | MonitorPage | HttpCall | Upgrade


class HttpRoutes:
    """Finds what a request asks for. One per server; thread-safe, because it never changes."""

    __slots__ = ("_context", "maker")

    def __init__(self, context: AdapterContext) -> None:
        self._context = context
        pages = context.pages
        pages.stopping = context.stopping
        pages.add("/health", self._health, public=True)
        pages.probes["/health/live"] = lambda _: HttpReply.text(200, "ok")
        pages.probes["/health/ready"] = self._health
        self.maker = PageMaker()
        for path in DEBUG_PATHS:
            pages.add(path, self._services)

    def _health(self, request: HttpRequest) -> HttpReply:
        reason = self._context.not_ready()
        return HttpReply.text(503 if reason else 200, reason or "ok")

    def _services(self, request: HttpRequest) -> HttpReply:
        return HttpReply.text(200, self._context.services_text())

    def find(self, head: HttpHead) -> _Target:
        """Return what a request asks for, or the reply that refuses it."""
        pages = self._context.pages
        upgrade = pages.upgrades.get(head.path)
        if upgrade is not None and head.method != "CONNECT":
            return HttpReply.text(405, "405 must CONNECT\n", ("Allow", "CONNECT"))
        if upgrade is not None or head.method == "CONNECT":
            text = f"CONNECT {visible(head.path)} leads to no protocol\n"
            return upgrade or HttpReply.text(404, text)
        route = pages.routes.get(head.path)
        if route is None:
            return self._built_in(head) or self._call(head)
        if head.method == "OPTIONS":
            return _options(route.answers)
        found = route.answers.get("GET" if head.method == "HEAD" else head.method)
        if found is None:
            return _not_allowed(head.method, route.answers)
        if not route.public and (refused := self.token_error(head)):
            return refused
        if isinstance(found, MethodPage):
            return HttpCall(found.service, found.method, page=found)
        return found

    def _built_in(self, head: HttpHead) -> _Target | None:
        pages = self._context.pages
        if head.method not in ("GET", "HEAD"):
            return None
        if head.path not in pages.monitors:
            return pages.probes.get(head.path)
        # Only here does a password count: a browser also adds it to the requests of other sites.
        refused = self.token_error(head)
        if refused is None or self._context.token_fits(password_of(head.headers) or b""):
            return pages.monitors[head.path]
        return _with(refused, "WWW-Authenticate", 'Basic realm="the password is the token"')

    def token_error(self, head: HttpHead) -> HttpReply | None:
        """Return the refusal of a request without a token of this server; None: it has one."""
        token = bearer_of(head.headers)
        if self._context.token_fits(token or b""):
            return None
        text = "the token is not one of this server's" if token else "send Authorization: Bearer"
        return refusal(Errno.UNAUTHENTICATED, text)

    def _call(self, head: HttpHead) -> HttpReply | HttpCall:
        """Return the call of a path `/pkg.Service/Method`, or its refusal."""
        service, _, method = head.path[1:].rpartition("/")
        if not service or not method or "/" in service:
            text = f"no page {head.path} here; calls are POST /package.Service/Method"
            return refusal(Errno.NO_SERVICE, text)
        if head.method != "POST":
            if missing := self._missing(head, service, method):
                return missing
            if head.method == "OPTIONS":
                return _options(("POST",))
            return _not_allowed(head.method, ("POST",))
        call = _call_of(head, service, method)
        if isinstance(call, HttpReply):  # a wrong path is the first thing to report
            return self._missing(head, service, method) or call
        return call

    def _missing(self, head: HttpHead, service: str, method: str) -> HttpReply | None:
        """Return the refusal of a method that is not served; None: it is.

        Without the token that the server requires, a client does not learn what is served.
        """
        if refused := self.token_error(head):
            return refused
        found = self._context.find_method(service, method)
        return refusal(found.errno, found.text) if isinstance(found, MissingMethod) else None


def _call_of(head: HttpHead, service: str, method: str) -> HttpCall | HttpReply:
    """Return the call that a POST describes, or its refusal."""
    content_type = content_type_of(head.headers.get("content-type"))
    if content_type is None:
        given = head.headers.get("content-type", "no Content-Type")
        text = f"{given}: send Content-Type: application/json"
        reply = refusal(Errno.BAD_REQUEST, text, status=415)
        return _with(reply, "Accept-Post", "application/json, application/x-protobuf")
    compression = compression_of(head.headers.get("content-encoding"))
    if compression is None:
        given = head.headers["content-encoding"]
        reply = refusal(Errno.BAD_REQUEST, f"Content-Encoding {given}: send gzip", status=415)
        return _with(reply, "Accept-Encoding", "gzip, deflate")
    timeout_ms = timeout_ms_of(head.headers)
    if timeout_ms is None:
        return refusal(Errno.BAD_REQUEST, "no time-out: write X-Timeout-Ms: 1500 (1 or more)")
    return HttpCall(service, method, content_type, compression, timeout_ms)


def _options(methods: Collection[str]) -> HttpReply:
    return HttpReply(204, b"", (("Allow", _allowed(methods)),))


def _not_allowed(method: str, methods: Collection[str]) -> HttpReply:
    allowed = _allowed(methods)
    reply = refusal(Errno.BAD_REQUEST, f"{method} is not for this path: {allowed}", status=405)
    return _with(reply, "Allow", allowed)


def _allowed(methods: Collection[str]) -> str:
    heads = ("HEAD",) if "GET" in methods else ()
    return ", ".join(sorted({*methods, *heads, "OPTIONS"}))


def _with(reply: HttpReply, name: str, value: str) -> HttpReply:
    return replace(reply, headers=(*reply.headers, (name, value)))


def refusal(errno: int, text: str, *, status: int | None = None) -> HttpReply:
    """Return the reply of a request that is not executed."""
    return error_reply(RpcError.from_errno(errno, text), status=status)


def error_reply(error: RpcError, *, status: int | None = None) -> HttpReply:
    """Return an error as a reply, with the status that fits if none is given."""
    number = status_of_error(error.errno, error.code) if status is None else status
    body = error_body(error.errno, error.code, error.text, error.details)
    made = HttpReply.json(number, body, (ERROR_HEADER, str(int(error.errno))))
    reply = _ErrorReply(number, made.body, made.headers, error=error)
    if number == 401:
        return _with(reply, "WWW-Authenticate", "Bearer")
    # Not for every 429 or 503: it may be the handler's own, and a repeated call would run twice.
    may_repeat = error.errno in (Errno.LIMIT, Errno.STOPPING)
    return _with(reply, "Retry-After", "1") if may_repeat else reply


# -- one connection -------------------------------------------------------------------------


class HttpServer(ServerEngine):
    """HTTP on one connection; see `ServerEngine`.

    A request is read to its end and answered before the next one is looked at. While a call runs,
    what follows is kept.
    """

    __slots__ = ("_connection", "_context", "_going_away", "_held", "_routes", "_target")

    features = Features(metadata=True, compression=True, ordered=True)

    def __init__(self, context: AdapterContext, routes: HttpRoutes) -> None:
        super().__init__(limits := context.limits)
        self._context = context
        self._routes = routes
        self._connection = HttpConnection(
            HttpLimits(limits.header_bytes_max, limits.body_bytes_max)
        )
        self._target: _Target | None = None  # of the request read now
        self._going_away = False
        self._held: bytearray | None = None  # what has arrived since a call began to run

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
        elif not connection.begun and self._target is not None:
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
        self._events.append(Switch(data, engine))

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
        refused = target if isinstance(target, HttpReply) else None
        if isinstance(target, HttpCall):
            refused = self._routes.token_error(head)
        is_long = int(head.headers.get("content-length", "0")) > REFUSED_BODY_BYTES_MAX
        if refused is not None and (head.waits or is_long or "transfer-encoding" in head.headers):
            self._refuse(refused, head.path if head.method == "POST" else None)
        elif head.waits:
            self._output.append(self._connection.continue_response())
            self._events.append(Handshake())

    def _on_request(self, request: HttpRequest) -> None:
        target, head = self._target, request.head
        assert target is not None
        if isinstance(target, HttpCall):
            self._held = bytearray(self._connection.behind)
            self._events.append(self._request_of(request, target))
        elif isinstance(target, MonitorPage):
            self._held = bytearray(self._connection.behind)
            start = partial(self._routes.maker.start, partial(_reply_of_page, target.make), request)
            self._events.append(PageRequest(start, partial(self._answer_page, head)))
        elif isinstance(target, Upgrade):
            self._output.append(target.greeting)
            self._events.append(Handshake())
            self._switch(self._connection.rest(), target.open(bearer_of(head.headers) or b""))
        elif isinstance(target, HttpReply):
            self._refuse(target, head.path if head.method == "POST" else None)
        else:
            self._events.append(Handshake())
            self._answer(_reply_of_page(target, request))

    def _request_of(self, http: HttpRequest, call: HttpCall) -> Request:
        headers, head = http.head.headers, Head(call.service, call.method, call.content_type)
        request = Request(self, head, 0, call.timeout_ms, http.body, metadata_of(headers))
        request.token, request.state = bearer_of(headers) or None, (call, http)
        request.compress_type, request.log_id = call.compression, log_id_of(headers)
        return request

    def _refuse(self, reply: HttpReply, path: str | None, *, close: bool = False) -> None:
        """Answer a request that is not executed; it is counted if it has the `path` of a call."""
        self._events.append(Handshake())
        pages = self._context.pages.routes
        if isinstance(reply, _ErrorReply) and path is not None and path not in pages:
            service, _, method = path[1:].rpartition("/")
            self._events.append(Rejected(Request(self, Head(service, method)), reply.error, True))
        self._answer(reply, close=close)

    def _answer_page(self, head: HttpHead, reply: HttpReply) -> None:
        self._events.append(Handshake(bearer_of(head.headers) or password_of(head.headers)))
        self._answer(reply)

    def _answer(self, reply: HttpReply, *, close: bool = False) -> None:
        """Send the one answer to the request, and go on with what came behind it."""
        connection = self._connection
        close = close or self._is_last(connection.head)
        self._output.append(connection.respond(reply, close=close))
        if connection.closing:
            self._held = None
            self._events.append(Close())
            return
        rest = connection.rest()
        if self._held is None:
            if rest:
                self._switch(rest)
        elif self._held:  # this thread may be a worker, and a page that follows needs the loop
            self._events.append(Later(0.0, self._resume))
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
        call: HttpCall
        call, http = request.state
        if call.page is not None:
            return call.page.arguments(http), {}
        payload = decompress(call.compression, request.payload, self.limits.inflated_bytes_max)
        if call.content_type == ContentType.JSON:
            payload = utf8_json(payload)
        return entry.decode(payload, call.content_type)

    def encode(
        self, entry: Callee, request: Request, result: Any, extras: ReplyExtras | None
    ) -> Response:
        """See `ServerEngine`."""
        call: HttpCall = request.state[0]
        http: HttpRequest = request.state[1]
        if call.page is not None:  # `body_bytes_max` does not limit a page
            return Response(0, call.page.reply(http, result))
        content_type = call.content_type
        if entry.shape is None and content_type == ContentType.JSON:  # a protobuf service
            content_type = json_type_of(http.head.headers, self._context.json_names)
        body = entry.encode(result, content_type)
        headers = [("Content-Type", media_type_of(call.content_type))]
        if extras is not None:
            headers += [
                (META_PREFIX.title() + key, str(value))
                for key, value in extras.response_fields.items()
            ]
            accepted = http.head.headers.get("accept-encoding", "")
            if extras.compress_type == CompressType.GZIP and "gzip" in accepted:
                headers.append(("Content-Encoding", "gzip"))
                body = compress(CompressType.GZIP, body)
        return Response(len(body), HttpReply(200, body, tuple(headers)))

    def respond(self, request: Request, outcome: Outcome) -> None:
        """See `ServerEngine`."""
        assert not isinstance(outcome, bytes)
        self._answer(error_reply(outcome) if isinstance(outcome, RpcError) else outcome.data)


def _reply_of_page(page: Page, request: HttpRequest) -> HttpReply:
    """Ask a page for its reply; where it fails, that is a 500."""
    try:
        reply: Any = Context().run(page, request)  # no variable passes to the next request
        if isinstance(reply, HttpReply):
            return reply
        raise TypeError(f"a page returns an HttpReply, not {type(reply).__name__}")
    except BaseException as exc:
        log.exception("page failed path=%s", request.head.path)
        return refusal(Errno.INTERNAL, f"page failed: {type(exc).__name__}")
