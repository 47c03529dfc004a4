"""HTTP on a server's port: calls, pages and CONNECT, one request at a time, answered in order.

`HttpRoutes` decides by the head of a request what it asks for; `HttpSession` reads the requests of
one connection and writes the replies. `call_mapping` has how a call is expressed in HTTP.
"""

from __future__ import annotations

import logging
from collections.abc import Collection
from contextvars import Context
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final

from libevrpc.encoding.compress import CompressType, compress, decompress
from libevrpc.encoding.protobufs import ContentType
from libevrpc.errors import Errno, RpcError
from libevrpc.observe.oneline import visible
from libevrpc.observe.tracebacks import escape_traceback
from libevrpc.protocols.adapter import (
    AdapterRequest,
    Callee,
    InOrderReader,
    MissingMethod,
    Out,
    ProtocolAdapter,
    RequestReader,
    SendNow,
    attachment_error,
)
from libevrpc.protocols.adapter_context import AdapterContext
from libevrpc.protocols.events import Event, PageRequest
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

__all__ = ["HttpSession", "http_adapter"]

log = logging.getLogger(__name__)
log.addFilter(escape_traceback)

DEBUG_PATHS: Final = ("/debug/services", "/debug/tinyrpc", "/debug/geerpc")
"""Where the list of services is: at our own path, and at those of TinyRPC and gee-rpc."""
REFUSED_BODY_BYTES_MAX: Final = 64 * 1024
"""The body of a refused request is read up to this length, so that its connection stays usable."""


def http_adapter(context: AdapterContext) -> ProtocolAdapter:
    """Return the adapter of one server, and add the pages that every server has."""
    routes = HttpRoutes(context)
    return ProtocolAdapter("http", False, probe_http, lambda: HttpSession(context, routes))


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
        if self._context.stopping():
            return HttpReply.text(503, "stopping")
        return HttpReply.text(200, "ok")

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
            text += "; see /status" * (head.path == "/" and bool(self._context.pages.monitors))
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
    reply = HttpReply.json(number, error_body(error.errno, error.code, error.text, error.details))
    reply = _with(reply, ERROR_HEADER, str(int(error.errno)))
    if number == 401:
        return _with(reply, "WWW-Authenticate", "Bearer")
    # Not for every 429 or 503: it may be the handler's own, and a repeated call would run twice.
    may_repeat = error.errno in (Errno.LIMIT, Errno.STOPPING)
    return _with(reply, "Retry-After", "1") if may_repeat else reply


# -- one connection -------------------------------------------------------------------------


class HttpSession:
    """HTTP on one connection: the `InOrderReader` of its requests and their `ReplyWriter`.

    A request is read to its end and answered before the next one is looked at. While a call runs,
    what follows is kept. After CONNECT, the other protocol's reader gets all further bytes.
    """

    __slots__ = (
        "_connection",
        "_context",
        "_going_away",
        "_held",
        "_is_call_running",
        "_routes",
        "_target",
        "_upgraded",
    )

    def __init__(self, context: AdapterContext, routes: HttpRoutes) -> None:
        limits = context.limits
        self._context = context
        self._routes = routes
        self._connection = HttpConnection(
            HttpLimits(limits.header_bytes_max, limits.body_bytes_max)
        )
        self._target: _Target | None = None  # of the request read now
        self._is_call_running = self._going_away = False
        self._held: list[bytes] = []  # arrived while a call ran
        self._upgraded: RequestReader | None = None

    # -- requests ---------------------------------------------------------------------------

    @property
    def partial(self) -> bool:
        """True in the middle of a request."""
        if self._upgraded is not None:
            return self._upgraded.partial
        return not self._connection.whole

    @property
    def buffered_bytes(self) -> int:
        """Bytes kept of the request that is not whole yet."""
        if self._upgraded is not None:
            return self._upgraded.buffered_bytes
        return self._connection.buffered_bytes

    @property
    def held_bytes(self) -> int:
        """Bytes that wait until the running call is answered."""
        if self._upgraded is not None:
            return self._upgraded.held_bytes if isinstance(self._upgraded, InOrderReader) else 0
        if not self._is_call_running:
            return 0
        return self._connection.buffered_bytes + sum(map(len, self._held))

    def receive(self, data: bytes) -> tuple[list[Event], bytes | None]:
        """Read on. See `RequestReader.receive`."""
        if self._upgraded is not None:
            return self._upgraded.receive(data)[0], None
        if self._connection.closing:
            return [], None
        if self._is_call_running:
            self._held.append(data)
            return [], None
        events: list[Event] = []
        self._connection.receive(data)
        while (item := self._connection.next()) is not None:
            if isinstance(item, HttpHead):
                self._target = self._routes.find(item)
                if not self._refuse_before_body(item, events):
                    continue
            elif isinstance(item, HttpFault):
                reply = refusal(Errno.BAD_REQUEST, item.text, status=item.status)
                events.append(self._answer(reply, close=True))
            elif not self._answer_request(item, events):
                return events, None
            return events, self._rest()
        return events, None

    def answered(self) -> tuple[list[Event], bytes | None]:
        """Go on with what was kept while the call ran. See `InOrderReader.answered`."""
        if self._upgraded is not None:
            if isinstance(self._upgraded, InOrderReader):
                return self._upgraded.answered()[0], None
            return [], None
        self._is_call_running = False
        held, self._held = b"".join(self._held), []
        rest = self._rest()
        return [], None if rest is None else rest + held

    def _rest(self) -> bytes | None:
        """Return what arrived behind the answered request; None: the connection closes."""
        return None if self._connection.closing else self._connection.rest()

    def goaway_message(self) -> bytes:
        """Return the GOAWAY of the protocol behind CONNECT. See `RequestReader`."""
        self._going_away = True  # HTTP's own notice is `Connection: close` in the next answer
        message: bytes = getattr(self._upgraded, "goaway_message", bytes)()
        return message

    def timeout_reply(self) -> bytes:
        """Return a 408 for a request that took too long to arrive. See `RequestReader`."""
        if self._upgraded is not None or self._connection.whole:
            return b""
        reply = refusal(Errno.TIMED_OUT, "the request took too long to arrive", status=408)
        return self._connection.respond(reply, close=True)

    def _refuse_before_body(self, head: HttpHead, events: list[Event]) -> bool:
        """Refuse a request at once if its body would be read in vain; True: it was refused."""
        target = self._target
        refused = target if isinstance(target, HttpReply) else None
        if isinstance(target, HttpCall):
            refused = self._routes.token_error(head)
        is_long = int(head.headers.get("content-length", "0")) > REFUSED_BODY_BYTES_MAX
        if refused is not None and (head.waits or is_long or "transfer-encoding" in head.headers):
            events.append(self._answer(refused))
            return True
        if head.waits:
            events.append(SendNow(self._connection.continue_response()))
        return False

    def _answer_request(self, request: HttpRequest, events: list[Event]) -> bool:
        """Answer a whole request; False: its answer comes later, or from another protocol."""
        target = self._target
        assert target is not None
        if isinstance(target, HttpCall):
            self._is_call_running = True
            events.append(self._adapter_request(request, target))
            return False
        if isinstance(target, MonitorPage):
            self._is_call_running = True
            start = partial(self._routes.maker.start, partial(_reply_of_page, target.make), request)
            events.append(PageRequest(start, partial(self._answer_page, request.head)))
            return False
        if isinstance(target, Upgrade):
            self._upgraded = target.open(bearer_of(request.head.headers) or b"")
            events.append(SendNow(target.greeting))
            rest = self._connection.rest()
            if rest:
                events += self._upgraded.receive(rest)[0]
            return False
        reply = target if isinstance(target, HttpReply) else _reply_of_page(target, request)
        events.append(self._answer(reply))
        return True

    def _adapter_request(self, request: HttpRequest, call: HttpCall) -> AdapterRequest:
        headers = request.head.headers
        made = AdapterRequest(
            self,
            call.service,
            call.method,
            request.body,
            content_type=call.content_type,
            timeout_ms=call.timeout_ms,
            user_fields=metadata_of(headers),
            token=bearer_of(headers) or b"",
            extra=(call, request),
        )
        made.compress_type = call.compression
        made.log_id = log_id_of(headers)
        return made

    def _answer(self, reply: HttpReply, *, close: bool = False) -> SendNow:
        close = close or self._is_last(self._connection.head)
        data = self._connection.respond(reply, close=close)
        return SendNow(data, self._connection.closing)

    def _answer_page(self, head: HttpHead, reply: HttpReply) -> SendNow:
        token = bearer_of(head.headers) or password_of(head.headers) or b""
        return replace(self._answer(reply), token=token)

    def _is_last(self, head: HttpHead | None) -> bool:
        """Return True if the connection ends with the answer to this request.

        brpc's authenticators send their credential with the first request of a connection only
        (FightAuthentication in controller.cpp), and here it counts for that request alone: a proxy
        may send the requests of many callers on one connection. So each gets a new connection.
        """
        if self._context.stopping() or self._going_away:
            return True
        has_token = head is not None and "authorization" in head.headers
        if not has_token or head is None or not is_from_brpc(head.headers):
            return False
        return not self._context.token_fits(b"")

    # -- replies; see `ReplyWriter`, also for the threads -------------------------------------

    def decode(self, entry: Callee, request: AdapterRequest) -> Any:
        """Return the handler's arguments."""
        call: HttpCall
        call, http = request.extra
        if call.page is not None:
            return call.page.arguments(http), {}
        inflated_bytes_max = self._context.limits.inflated_bytes_max
        payload = decompress(call.compression, request.payload, inflated_bytes_max)
        if call.content_type == ContentType.JSON:
            payload = utf8_json(payload)
        return entry.decode(payload, call.content_type)

    def encode(
        self, entry: Callee, request: AdapterRequest, result: Any, controller: Any
    ) -> HttpReply:
        """Return the reply of a result.

        Raises:
            RpcError: 2002, the reply is too long, or has an attachment.
        """
        call: HttpCall = request.extra[0]
        http: HttpRequest = request.extra[1]
        if call.page is not None:
            return call.page.reply(http, result)
        if controller is not None and controller.response_attachment:
            raise attachment_error()
        content_type = call.content_type
        if entry.shape is None and content_type == ContentType.JSON:  # a protobuf service
            content_type = json_type_of(http.head.headers, self._context.json_names)
        body = entry.encode(result, content_type)
        headers = [("Content-Type", media_type_of(call.content_type))]
        if controller is not None:
            headers += [
                (META_PREFIX.title() + key, str(value))
                for key, value in controller.response_fields.items()
            ]
            accepted = http.head.headers.get("accept-encoding", "")
            if controller.compress_type == CompressType.GZIP and "gzip" in accepted:
                headers.append(("Content-Encoding", "gzip"))
                body = compress(CompressType.GZIP, body)
        limit = self._context.limits.body_bytes_max
        if len(body) > limit:
            text = f"reply of {len(body)} bytes, limit {limit}"
            raise RpcError.from_errno(Errno.BAD_RESPONSE, text)
        return HttpReply(200, body, tuple(headers))

    def reply(self, request: AdapterRequest, encoded: object) -> Out:
        """Return the bytes of a reply."""
        assert isinstance(encoded, HttpReply)
        _, http = request.extra
        data = self._connection.respond(encoded, close=self._is_last(http.head))
        return Out(data, self._connection.closing)

    def error(self, request: AdapterRequest, error: RpcError) -> Out:
        """Return the bytes of an error."""
        return self.reply(request, error_reply(error))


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
