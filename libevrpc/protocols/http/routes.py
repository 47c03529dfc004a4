"""What an HTTP request asks for, and its reply; the same for HTTP/1 and HTTP/2.

An engine passes the head of a request to `HttpRoutes.find`, reads the body, and then serves the
`Target`. `call_mapping` has how a call is expressed in HTTP; `sent_headers` and `sent_body` have
what of a reply is sent.
"""

from collections.abc import Callable, Collection, Mapping
from contextvars import Context
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final

from libevrpc.encoding.compress import CompressType, compress, decompress
from libevrpc.encoding.protobufs import ContentType
from libevrpc.errors import Errno, RpcError, StatusCode
from libevrpc.observe.failures import get_logger
from libevrpc.observe.lost_metadata import warn_of_lost_metadata
from libevrpc.observe.oneline import visible
from libevrpc.protocols.detection import AdapterContext
from libevrpc.protocols.engine import (
    Callee,
    MissingMethod,
    Outcome,
    ReplyExtras,
    Response,
    ServerEngine,
)
from libevrpc.protocols.events import RESPONSE_STREAM, Head, PageRequest, Rejected, Request
from libevrpc.protocols.http.call_mapping import (
    ERROR_HEADER,
    META_PREFIX,
    TIMEOUT_HEADER,
    W3C_HEADERS,
    bearer_of,
    check_metadata,
    compression_of,
    content_type_of,
    error_body,
    json_type_of,
    log_id_of,
    media_type_of,
    metadata_of,
    password_of,
    status_of_error,
    timeout_ms_of,
)
from libevrpc.protocols.http.cors import Cors
from libevrpc.protocols.http.event_stream import SUCCESS_EVENT, accepts_events, status_event
from libevrpc.protocols.http.memo import Memo
from libevrpc.protocols.http.messages import (
    Headers,
    HttpHead,
    HttpReply,
    HttpRequest,
    SentReply,
    altered_headers,
)
from libevrpc.protocols.http.other_sites import foreign_site, host_of
from libevrpc.protocols.http.pages import (
    DEBUG_PATHS,
    READER_HEADER,
    MethodPage,
    MonitorPage,
    Page,
    Upgrade,
)

log = get_logger(__name__)

_CALL_HEADERS: Final = ("content-type", "content-encoding", TIMEOUT_HEADER, "grpc-timeout")
"""With the path, they decide the `HttpCall` of a request."""
_RESULT_HEADERS: Final[Mapping[int, Headers]] = {
    each: (("Content-Type", media_type_of(each)),)
    for each in (ContentType.JSON, ContentType.PROTOBUF, ContentType.MSGPACK)
}


@dataclass(frozen=True, slots=True)
class HttpCall:
    """A call as the head of its request describes it. Many requests may share one.

    Attributes:
        head: the service and the method as in the path, and the content type of body and reply.
        compression: of the body.
        timeout_ms: how long the caller waits; 0: not given.
        page: the page that the method answers; None for a plain call.
    """

    head: Head
    compression: int = 0
    timeout_ms: int = 0
    page: MethodPage | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class _ErrorReply(HttpReply):
    """A reply that reports an error, and keeps it for the server's counters."""

    error: RpcError


Target = HttpReply | Page | MonitorPage | HttpCall | Upgrade
"""What a request asks for; an `HttpReply` is sent as it is, and usually refuses it."""
StartPage = Callable[..., None]
"""Makes a monitoring page beside the loops; see `PageMaker.start`."""


class HttpRoutes:
    """Finds what a request asks for, and adds the built-in pages: one per server. Thread-safe."""

    __slots__ = ("_context", "_cors", "_own_hosts", "_start_page")

    def __init__(self, context: AdapterContext, start_page: StartPage) -> None:
        self._context = context
        self._cors = Cors(context.cors_origins)
        self._own_hosts = frozenset(map(host_of, (*context.own_addresses, *context.cors_origins)))
        pages = context.pages
        pages._stopping_ = context.stopping
        self._start_page = start_page
        if not context.has_http_builtins:
            return
        pages.add("/health", self._health, public=True)
        pages._probes_["/health/live"] = lambda _: _probe_reply(context.not_live())
        pages._probes_["/health/ready"] = self._health
        pages._monitors_ |= dict.fromkeys(DEBUG_PATHS, MonitorPage(self._services))

    def _health(self, request: HttpRequest) -> HttpReply:
        return _probe_reply(self._context.not_ready())

    def _services(self, request: HttpRequest) -> HttpReply:
        return HttpReply.text(200, self._context.services_text(request._names_))

    def find(self, head: HttpHead) -> Target:
        """Return what a request asks for, or the reply that refuses it."""
        if head.method == "OPTIONS" and (reply := self._cors.preflight_reply(head)):
            return reply
        origin = head.headers.get("origin")
        # The usual calls skip the check: those of programs, and those of an admitted page.
        is_usual = head.method == "POST" if origin is None else origin in self._context.cors_origins
        if not is_usual and (refused := self._site_error(head)):
            return refused
        pages = self._context.pages
        upgrade = pages._upgrades_.get(head.path)
        if upgrade is not None and head.method != "CONNECT":
            return HttpReply.text(405, "405 must CONNECT\n", ("Allow", "CONNECT"))
        if upgrade is not None or head.method == "CONNECT":
            text = f"CONNECT {visible(head.path)} leads to no protocol\n"
            return upgrade or HttpReply.text(404, text)
        route = pages._routes_.get(head.path)
        if route is None:
            built_in = self._built_in(head) if head.method in ("GET", "HEAD") else None
            return built_in or self._call(head)
        if head.method == "OPTIONS":
            return _options(route.answers)
        found = route.answers.get("GET" if head.method == "HEAD" else head.method)
        if found is None:
            return _not_allowed(head.method, route.answers)
        if not route.public and (refused := self._token_error(head)):
            return refused
        if isinstance(found, MethodPage):
            return HttpCall(Head(found.service, found.method), page=found)
        return found

    def _site_error(self, head: HttpHead) -> HttpReply | None:
        """Return the refusal of a request that a page of another site may have caused."""
        if self._context.relies_on_loopback() and (site := foreign_site(head, self._own_hosts)):
            text = (
                f"only loopback protects this server, so it refuses a browser's request for {site}:"
                " open it as localhost, add the origin of your page or proxy to cors_origins, or"
                " set token_file"
            )
            return error_reply(RpcError(StatusCode.PERMISSION_DENIED, text))
        return None

    def _built_in(self, head: HttpHead) -> Target | None:
        pages = self._context.pages
        if head.path not in pages._monitors_:
            return pages._probes_.get(head.path)
        # Only here does a password count: a browser also adds it to the requests of other sites.
        refused = self._token_error(head)
        if refused is None or self._context.token_fits(password_of(head.headers) or b""):
            return pages._monitors_[head.path]
        return _with(refused, "WWW-Authenticate", 'Basic realm="the password is the token"')

    def _token_error(self, head: HttpHead) -> HttpReply | None:
        """Return the refusal of a request without a token of this server; None: it has one."""
        token = bearer_of(head.headers)
        if self._context.token_fits(token or b""):
            return None
        text = "the token is not one of this server's" if token else "send Authorization: Bearer"
        return refusal(Errno.UNAUTHENTICATED, text)

    def _call(self, head: HttpHead) -> HttpReply | HttpCall:
        """Return the call of a path `/pkg.Service/Method`, or its refusal."""
        if not self._context.takes_http_calls:
            return refusal(Errno.NO_SERVICE, f"no page {head.path} here")
        name, call = _CALLS[head.path, *map(head.headers.get, _CALL_HEADERS)]
        if name is None:
            text = f"no page {head.path} here; calls are POST /package.Service/Method"
            if (
                head.path[1:] in self._context.pages._menu_
                and "/" not in self._context.pages._monitors_
            ):
                text = f"no page {head.path} here: the setting monitor_pages is off"
            return refusal(Errno.NO_SERVICE, text)
        if head.method != "POST":
            if missing := self._missing(head, *name):
                return missing
            if head.method == "OPTIONS":
                return _options(("POST",))
            return _not_allowed(head.method, ("POST",))
        if isinstance(call, HttpReply):  # a wrong path is the first thing to report
            return self._missing(head, *name) or call
        return call

    def _missing(self, head: HttpHead, service: str, method: str) -> HttpReply | None:
        """Return the refusal of a method that is not served; None: it is.

        Without the token that the server requires, a client does not learn what is served.
        """
        if refused := self._token_error(head):
            return refused
        found = self._context.find_method(service, method)
        return refusal(found.errno, found.text) if isinstance(found, MissingMethod) else None

    def early_refusal(self, head: HttpHead, target: Target) -> HttpReply | None:
        """Return the answer to a request whose body would be read in vain; None: it is needed."""
        if isinstance(target, HttpCall):
            return self._token_error(head)
        return target if isinstance(target, HttpReply) else None

    def as_sent(self, head: HttpHead | None, reply: HttpReply) -> SentReply:
        """Add the headers that all replies get; `head` is None for an unreadable request."""
        # A page may give lists, which cannot be the key of a `Memo`.
        own = tuple([(name, value) for name, value in reply.headers])
        return SentReply(reply.status, reply.body, self._cors.with_headers(head, own))

    def reply_of_outcome(self, request: Request, outcome: Outcome) -> SentReply:
        """Return the reply of a call that has ended."""
        head: HttpHead = request.state[1].head
        if isinstance(outcome, bytes):
            own = _RESULT_HEADERS[request.head.content_type]
            return SentReply(200, outcome, self._cors.with_headers(head, own))
        reply = error_reply(outcome) if isinstance(outcome, RpcError) else outcome.data
        return self.as_sent(head, reply)

    def offer_stream(self, request: Request, stream_id: int) -> None:
        """Let the request of a call offer a stream, if its caller accepts events."""
        call, http = request.state
        if call.page is not None or call.head.content_type != ContentType.JSON:
            return
        entry = self._context.find_method(*call.head.name)
        if isinstance(entry, MissingMethod) or entry.streams != RESPONSE_STREAM:
            return
        if accepts_events(http.head):
            request.streams = RESPONSE_STREAM
            request.stream_id = stream_id
            # The messages of a stream are encoded by this type. `decode` has that of the request.
            request.head = Head(request.service, request.method, self.reply_type(entry, request))

    def rejected(self, engine: ServerEngine, reply: HttpReply, path: str) -> Rejected | None:
        """Return the event that counts the refusal of a call; None: `reply` is no such refusal."""
        if not isinstance(reply, _ErrorReply) or path in self._context.pages._routes_:
            return None
        service, _, method = path[1:].rpartition("/")
        return Rejected(Request(engine, Head(service, method)), reply.error, True)

    def page_request(
        self, page: MonitorPage, http: HttpRequest, answer: Callable[[HttpReply], object]
    ) -> PageRequest:
        """Return the event that has a page made beside the loops; `answer` is an engine's step."""
        make = partial(reply_of_page, page.make)
        start = partial(self._start_page, make, http, relays=page.relays)
        reader = http.head.headers.get(READER_HEADER)
        return PageRequest(start, answer, page_token_of(http.head), reader)

    def decode(self, entry: Callee, request: Request) -> Any:
        """Return the handler's arguments; see `ServerEngine.decode`."""
        call: HttpCall
        call, http = request.state
        if request.user_fields and not W3C_HEADERS.issuperset(request.user_fields):
            check_metadata(request.user_fields, http.head.headers)
        if call.page is not None:
            return call.page.arguments(http), {}
        payload = request.payload
        if call.compression:
            payload = decompress(call.compression, payload, self._context.limits.inflated_bytes_max)
        return entry.decode(payload, call.head.content_type)

    def encode(
        self, entry: Callee, request: Request, result: Any, extras: ReplyExtras | None
    ) -> bytes | Response:
        """Return what `reply_of_outcome` needs of a result; see `ServerEngine.encode`."""
        call: HttpCall = request.state[0]
        http: HttpRequest = request.state[1]
        if call.page is not None:  # `body_bytes_max` does not limit a page
            return Response(0, call.page.reply(http, result))
        if request.streams is not None:
            status = SUCCESS_EVENT
            if extras is not None:
                fields = extras.response_fields
                status = status_event(None, {key: str(value) for key, value in fields.items()})
            return Response(len(status), status)
        body = entry.encode(result, self.reply_type(entry, request))
        if extras is None:
            return body
        headers = list(_RESULT_HEADERS[call.head.content_type])
        headers += [
            (META_PREFIX.title() + key, str(value)) for key, value in extras.response_fields.items()
        ]
        accepted = http.head.headers.get("accept-encoding", "")
        if extras.compress_type == CompressType.GZIP and "gzip" in accepted:
            headers.append(("Content-Encoding", "gzip"))
            body = compress(CompressType.GZIP, body)
        reply = HttpReply(200, body, tuple(headers))
        warn_of_lost_metadata("http", altered_headers(reply))
        return Response(len(body), reply)

    def reply_type(self, entry: Callee, request: Request) -> int:
        """Return the content type in which a result is written."""
        call, http = request.state
        if call.head.content_type != ContentType.JSON:
            return int(call.head.content_type)
        if entry.shape is None:  # a protobuf service
            return json_type_of(http.head.headers, self._context.json_names)
        return ContentType.JSON


def request_of(
    engine: ServerEngine, http: HttpRequest, call: HttpCall, correlation_id: int = 0
) -> Request:
    """Return the event of a call whose request is whole; its `state` is `(call, http)`."""
    headers = http.head.headers
    request = Request(engine, call.head, correlation_id, call.timeout_ms, http.body)
    request.user_fields = metadata_of(headers)
    request.state = (call, http)
    request.compress_type = call.compression
    if "authorization" in headers:
        request.token = bearer_of(headers) or None
    if "log-id" in headers:
        request.log_id = log_id_of(headers)
    return request


def last_event_of(outcome: Outcome) -> bytes:
    """Return the status of a streaming call that has ended."""
    assert not isinstance(outcome, bytes)
    event: bytes = status_event(outcome, {}) if isinstance(outcome, RpcError) else outcome.data
    return event


def page_token_of(head: HttpHead) -> bytes | None:
    """Return the token with which a `MonitorPage` was asked for, for its `Handshake`."""
    return bearer_of(head.headers) or password_of(head.headers)


def reply_of_page(page: Page, request: HttpRequest) -> HttpReply:
    """Ask a page for its reply; where it fails, that is a 500."""
    try:
        reply: Any = Context().run(page, request)  # no variable passes to the next request
        if isinstance(reply, HttpReply):
            return reply
        raise TypeError(f"a page returns an HttpReply, not {type(reply).__name__}")
    except BaseException:
        log.exception("page failed path=%s", request.head.path)
        return refusal(Errno.INTERNAL, "page failed; the server's log has the cause")


def _described(key: tuple[Any, ...]) -> tuple[tuple[str, str] | None, HttpCall | HttpReply]:
    """Return the method that a path names, if any, and the call of a POST with these headers.

    Args:
        key: the path, and the value or None for each of `_CALL_HEADERS`.
    """
    path, *values = key
    service, _, method = path[1:].rpartition("/")
    is_named = path.startswith("/") and service and method and "/" not in service
    pairs = zip(_CALL_HEADERS, values, strict=True)
    headers = {name: value for name, value in pairs if value is not None}
    return (service, method) if is_named else None, _call_of(headers, service, method)


_CALLS = Memo(_described)
"""Pages, services and tokens change while a server runs, so each request looks these up itself."""


def _call_of(headers: Mapping[str, str], service: str, method: str) -> HttpCall | HttpReply:
    """Return the call that a POST describes, or its refusal."""
    content_type = content_type_of(headers.get("content-type"))
    if content_type is None:
        given = headers.get("content-type", "no Content-Type")
        text = f"{given}: send Content-Type: application/json"
        reply = refusal(Errno.BAD_REQUEST, text, status=415)
        return _with(reply, "Accept-Post", "application/json, application/x-protobuf")
    compression = compression_of(headers.get("content-encoding"))
    if compression is None:
        given = headers["content-encoding"]
        reply = refusal(Errno.BAD_REQUEST, f"Content-Encoding {given}: send gzip", status=415)
        return _with(reply, "Accept-Encoding", "gzip, deflate")
    timeout_ms = timeout_ms_of(headers)
    if timeout_ms is None:
        return refusal(Errno.BAD_REQUEST, "no time-out: write X-Timeout-Ms: 1500 (1 or more)")
    return HttpCall(Head(service, method, content_type), compression, timeout_ms)


def _options(methods: Collection[str]) -> HttpReply:
    return HttpReply(204, b"", (("Allow", _allowed(methods)),))


def _not_allowed(method: str, methods: Collection[str]) -> HttpReply:
    allowed = _allowed(methods)
    reply = refusal(Errno.BAD_REQUEST, f"this path takes {allowed}, not {method}", status=405)
    return _with(reply, "Allow", allowed)


def _allowed(methods: Collection[str]) -> str:
    heads = ("HEAD",) if "GET" in methods else ()
    return ", ".join(sorted({*methods, *heads, "OPTIONS"}))


def _with(reply: HttpReply, name: str, value: str) -> HttpReply:
    return replace(reply, headers=(*reply.headers, (name, value)))


def _probe_reply(reason: str) -> HttpReply:
    return HttpReply.text(503 if reason else 200, reason or "ok")


def refusal(errno: int, text: str, *, status: int | None = None) -> HttpReply:
    """Return the reply of a request that is not executed."""
    return error_reply(RpcError.from_errno(errno, text), status=status)


def error_reply(error: RpcError, *, status: int | None = None) -> HttpReply:
    """Return an error as a reply, with the status that fits if none is given."""
    number = status_of_error(error.errno, error.code) if status is None else status
    body = error_body(error.errno, error.code, error.text, error.details, error.origin)
    made = HttpReply.json(number, body, (ERROR_HEADER, str(int(error.errno))))
    reply = _ErrorReply(number, made.body, made.headers, error=error)
    if number == 401:
        return _with(reply, "WWW-Authenticate", "Bearer")
    # Not for every 429 or 503: it may be the handler's own, and a repeated call would run twice.
    may_repeat = error.errno in (Errno.LIMIT, Errno.STOPPING)
    return _with(reply, "Retry-After", "1") if may_repeat else reply
