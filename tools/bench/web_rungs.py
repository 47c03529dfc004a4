"""The servers and the client of the rungs `web-*`: JSON calls and server-sent events over HTTP/1.1.

With the feature `browser`, a request has the headers of a page of another origin, a token and a new
`traceparent`, and its length changes. Its result has null, and text beyond ASCII. Each server then
checks the token and answers for CORS.
"""

# The annotations must be objects, since the frameworks would not find local classes by name.
# mypy: disable-error-code="misc,untyped-decorator"
import asyncio
import hmac
import itertools
import json
import select
import socket
from collections.abc import AsyncIterator, Callable, Container
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import uvloop

ORIGIN = "https://app.example.com"
BROWSER_HEADERS = (
    "Connection: keep-alive\r\n"
    'sec-ch-ua: "Chromium";v="140", "Not=A?Brand";v="24"\r\n'
    'sec-ch-ua-mobile: ?0\r\nsec-ch-ua-platform: "Linux"\r\n'
    "User-Agent: Mozilla/5.0 (X11; Linux x86_64) AppleWebKit/537.36 (KHTML, like Gecko)"
    " Chrome/140.0.0.0 Safari/537.36\r\n"
    f"Origin: {ORIGIN}\r\nReferer: {ORIGIN}/\r\n"
    "Sec-Fetch-Site: cross-site\r\nSec-Fetch-Mode: cors\r\nSec-Fetch-Dest: empty\r\n"
    "Accept-Encoding: gzip, deflate, br, zstd\r\nAccept-Language: en-US,en;q=0.9\r\n"
)
BURST_EVENTS = 200
PACED_STREAMS = 40
PACED_EVENTS = 50
PACE_S = 0.01
TIMEOUT_S = 60.0


@dataclass
class Order:
    """The argument of each method, and the result of a call."""

    item: str
    count: int
    tags: list[str]
    note: str | None = None


@dataclass
class Arguments:
    """The body of a request, which the other frameworks take as one parameter."""

    order: Order


def events_at_once(features: Container[str]) -> int:
    """Return how many events the client gets for one set of requests; 0 if it makes calls."""
    if "paced" in features:
        return PACED_STREAMS * PACED_EVENTS
    return BURST_EVENTS if "burst" in features else 0


async def texts(order: Order, features: Container[str]) -> AsyncIterator[str]:
    """Yield the events of one stream. Paced streams are spread over their period."""
    if "paced" not in features:
        for _ in range(BURST_EVENTS):
            yield order.item
        return
    await asyncio.sleep(PACE_S * (order.count % PACED_STREAMS) / PACED_STREAMS)
    for _ in range(PACED_EVENTS):
        await asyncio.sleep(PACE_S)
        yield order.item


def as_events(order: Order, features: Container[str]) -> AsyncIterator[str]:
    """Return the body of a stream, for the frameworks that leave its format to the program."""
    return (f"data: {json.dumps(each)}\n\n" async for each in texts(order, features))


def our_server(features: Container[str]) -> Any:
    """Return a server of libevrpc that has not started."""
    from libevrpc import RpcServer, service

    @service
    class Shop:
        def plain(self, order: Order) -> Order:
            return order

        async def awaited(self, order: Order) -> Order:
            return order

        def events(self, order: Order) -> AsyncIterator[str]:
            return texts(order, features)

    guarded: dict[str, Any] = {"token_file": "token", "cors_origins": ORIGIN}
    server = RpcServer("127.0.0.1:0", **(guarded if "browser" in features else {}))
    server.add_object(Shop())
    return server


def with_token(app: Any) -> Any:
    """Return an ASGI application that checks the token. No framework's own way is as cheap."""
    expected = b"Bearer " + Path("token").read_bytes()

    async def checked(scope: Any, receive: Any, send: Any) -> None:
        if scope["type"] == "http":
            assert hmac.compare_digest(dict(scope["headers"])[b"authorization"], expected)
        await app(scope, receive, send)

    return checked


def fastapi_app(features: Container[str]) -> Any:
    """Return the same service by FastAPI."""
    from fastapi import FastAPI
    from fastapi.middleware.cors import CORSMiddleware
    from fastapi.responses import StreamingResponse

    app = FastAPI()

    @app.post("/Shop/plain")
    def plain(data: Arguments) -> Order:
        return data.order

    @app.post("/Shop/awaited")
    async def awaited(data: Arguments) -> Order:
        return data.order

    @app.post("/Shop/events")
    async def events(data: Arguments) -> StreamingResponse:
        return StreamingResponse(as_events(data.order, features), media_type="text/event-stream")

    return with_token(CORSMiddleware(app, [ORIGIN])) if "browser" in features else app


def start_litestar(features: Container[str]) -> str:
    """Start the same service by Litestar on Granian, in this process; return its address."""
    from granian.server.embed.asyncio import Server
    from litestar import Litestar, post
    from litestar.config.cors import CORSConfig
    from litestar.response import Stream

    @post("/Shop/plain", sync_to_thread=True)
    def plain(data: Arguments) -> Order:
        return data.order

    @post("/Shop/awaited")
    async def awaited(data: Arguments) -> Order:
        return data.order

    @post("/Shop/events")
    async def events(data: Arguments) -> Stream:
        return Stream(as_events(data.order, features), media_type="text/event-stream")

    async def serve() -> None:
        await Server(app, "127.0.0.1", port, interface="asgi", log_enabled=False).serve()

    cors = CORSConfig([ORIGIN]) if "browser" in features else None
    app: Any = Litestar([plain, awaited, events], cors_config=cors)
    app = with_token(app) if cors else app
    with socket.create_server(("127.0.0.1", 0)) as free:  # Granian takes no socket.
        port = free.getsockname()[1]
    serving = ThreadPoolExecutor(1).submit(uvloop.run, serve())
    while True:
        with socket.socket() as probe:
            if not probe.connect_ex(("127.0.0.1", port)):
                return f"127.0.0.1:{port}"
        with suppress(TimeoutError):
            serving.result(0.05)  # raises why it has not started


def requests_of(features: Container[str], target: str, text: str) -> Callable[[], bytes]:
    """Return a function that makes the next request."""
    method = "events" if events_at_once(features) else "awaited" if "async" in features else "plain"
    start = f"POST /Shop/{method} HTTP/1.1\r\nHost: {target}\r\nAccept: */*\r\n"
    token, numbers = Path("token").read_text(), itertools.count(1)

    def request() -> bytes:
        number = next(numbers)
        order = {"item": text, "count": number, "tags": ["a", "b"], "note": "soon"}
        headers = "User-Agent: ladder\r\n"
        if "browser" in features:
            order |= {"tags": ["é" * (number % 50)], "note": None}
            headers = f"{BROWSER_HEADERS}Authorization: Bearer {token}\r\n"
            headers += f"traceparent: 00-{number:032x}-{number:016x}-01\r\n"
        body = json.dumps({"order": order}, ensure_ascii=False).encode()
        headers += f"Content-Type: application/json\r\nContent-Length: {len(body)}\r\n"
        return f"{start}{headers}\r\n".encode() + body

    return request


def client(
    features: Container[str], target: str, in_flight: int, text: str
) -> Callable[[int], None]:
    """Return the load of so many calls or events, on a kept connection for each one in flight."""
    host, _, port = target.rpartition(":")
    request = requests_of(features, target, text)
    events = events_at_once(features)
    count = PACED_STREAMS if "paced" in features else 1 if events else in_flight
    sockets = [socket.create_connection((host, int(port)), TIMEOUT_S) for _ in range(count)]
    end = b"\r\n0\r\n\r\n" if events else b"}"

    def load(wanted: int) -> None:
        for _ in range(wanted // (events or count)):
            replies = dict.fromkeys(sockets, b"")
            for sock in sockets:
                sock.sendall(request())
            while replies:
                ready = select.select(list(replies), [], [], TIMEOUT_S)[0]
                assert ready, "the server does not answer"
                for sock in ready:
                    data = sock.recv(65536)
                    assert data, replies[sock][:200]
                    replies[sock] += data
                    if replies[sock].endswith(end):
                        reply = replies.pop(sock)
                        assert reply.count(text.encode()) == (events // count or 1), reply[:200]
                        assert (ORIGIN.encode() in reply) == ("browser" in features), reply[:200]

    # The other rungs may take longer to start than the server's `handshake_timeout_s`.
    load(events or count)
    return load
