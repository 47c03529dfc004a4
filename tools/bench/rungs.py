"""The rungs of ladder.py, and the program that is the server or the client of one of them.

It runs in a folder with the generated stubs, the certificates and the token.
"""

# The generated modules exist only in that folder, and the handlers have the names of the .proto.
# mypy: disable-error-code="import-not-found,misc"
# ruff: noqa: N802

import asyncio
import importlib
import itertools
import json
import os
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import uvloop
import web_rungs

TIMEOUT_S = 60.0
RECEIVE_BYTES = 64 * 1024
ANY_LENGTH = ("grpc.max_receive_message_length", 16 * 1024 * 1024)
"""The limit of our servers; that of grpcio is 4 MiB."""
STREAMS = (500, 5000)
STREAMS_AT_ONCE = 50
"""So many streams open, talk or end at a time; grpcio's server refuses thousands of new ones."""
STRETCHED = {
    *("FAST_HANDLER_S", "SAMPLE_EVERY_S", "TAKEOVER_S", "ASYNCIO_TAKEOVER_S"),
    *("_FRESH_S", "IDLE_S", "ANSWER_S", "SLOW_SLACK_S", "LATENCY_SLACK_S"),
}
"""Constants of libevrpc's servers and clients; see `allow_for_callgrind`."""
PROTO = """
syntax = "proto3";
package rung;
message Text { string text = 1; int32 count = 2; }
service Rung {
  rpc Echo(Text) returns (Text);
  rpc Many(Text) returns (stream Text);
  rpc Talk(stream Text) returns (stream Text);
}
"""


@dataclass(frozen=True)
class Rung:
    """A configuration.

    Attributes:
        features: words, separated by blanks.
        rival: the grpcio rung that does the same work; for an array the rung with its bytes, and
            for plain HTTP FastAPI.
        server, client: keys of `SERVERS` and `CLIENTS`. A `drop-in` is of `libevrpc.grpc`, and
            `rust` is the server of pygrpc-native.
        streams: so many are open at once, and the cost is that of one; 0: the rung makes calls.
    """

    about: str
    features: str = ""
    rival: str = "grpcio"
    server: str = "ours"
    client: str = "ours"
    streams: int = 0

    def __contains__(self, feature: object) -> bool:
        return feature in self.features.split()


ROWS = 5000
ALL = "base token metadata interceptor tls"


def by_grpcio(
    about: str, features: str = "", server: str = "grpcio", client: str = "grpcio"
) -> Rung:
    """Return a rung with grpcio on one side at least; with both, its rival is plain grpcio."""
    rival = "grpcio-aio" if server != client and "async" in features else "grpcio"
    return Rung(about, features, rival, server, client)


FEATURES = {
    "bare": Rung("handler(request), default settings, one address"),
    "controller": Rung("the generated base class: handler(request, controller)", "base"),
    "object": Rung("plain object, a text each way", "object"),
    "dataclass": Rung("plain object, a dataclass of three fields each way", "object dataclass"),
    "proxy": Rung("typed service, that dataclass through a proxy", "typed"),
    "proxy-timeout": Rung("the same with timeout_s on the proxy", "typed timeout"),
    "center": Rung("center:// with three servers, which are summed", "center"),
    "token": Rung("a token", "token"),
    "metadata": Rung("a traceparent that differs in each call", "metadata"),
    "interceptor": Rung("on each side one interceptor that only yields", "interceptor"),
    "async": Rung("async def handler, aio client", "async", "grpcio-aio"),
    "tls": Rung("TLS", "tls"),
    # This handler can take about `FAST_HANDLER_S`, and the server's time doubles above that limit.
    # So compare two versions by instructions.
    "nested": Rung("the handler calls a further server, whose cost is left out", "nested"),
    "nested-async": Rung("the same, async", "nested async", "grpcio-aio"),
    "production-one": Rung(f"{ALL}; one address", ALL, "grpcio-production"),
    "production": Rung("the same by center://", f"center {ALL}", "grpcio-production"),
    "production-async": Rung("the same, async", f"center async {ALL}", "grpcio-production-aio"),
    "stream": Rung("a stream of short responses", "base stream", "grpcio-stream"),
    "http": Rung("JSON over HTTP/1.1; the client is a bare socket", client="http"),
    "grpcio-stream": by_grpcio("grpcio, a stream of short responses", "stream"),
    "grpcio-production": by_grpcio("grpcio as production-one; the token is not checked", ALL),
    "grpcio-production-aio": by_grpcio("the same by grpc.aio", f"async {ALL}"),
}
GRPC = {
    "grpc-in": by_grpcio("grpcio's client calls our server", "base", server="ours"),
    "grpc-out": by_grpcio("our client calls grpcio's server", client="ours"),
    "grpc-in-aio": by_grpcio("grpc.aio calls our async handler", "async", server="ours"),
    "grpc-out-aio": by_grpcio("our aio client calls grpc.aio", "async", client="ours"),
    "drop-in-server": by_grpcio("grpcio calls libevrpc.grpc.server", server="drop-in"),
    "drop-in-channel": by_grpcio("libevrpc.grpc.channel calls grpcio", client="drop-in"),
    "drop-in-server-aio": by_grpcio(
        "grpc.aio calls libevrpc.grpc.aio.server", "async", server="drop-in"
    ),
    "drop-in-channel-aio": by_grpcio(
        "libevrpc.grpc.aio.channel calls grpc.aio", "async", client="drop-in"
    ),
    "grpclib-in": by_grpcio("grpc.aio calls grpclib's server", "async", server="grpclib"),
    "grpclib-out": by_grpcio("grpclib's client calls grpc.aio", "async", client="grpclib"),
    "grpcio": by_grpcio("grpcio on both sides"),
    "grpcio-aio": by_grpcio("grpc.aio on both sides", "async"),
}
# Only coroutines, since each plain handler holds a thread. grpclib's server allows 100 streams.
OPEN_STREAMS = {
    f"{name}-{count}": replace(
        rung,
        about=f"{rung.about}; {count} open streams",
        rival=f"grpcio-aio-{count}",
        streams=count,
    )
    for name, rung in GRPC.items()
    if "async" in rung and rung.server != "grpclib"
    for count in STREAMS
}
NEW_CHANNELS = {
    f"{client}-new{suffix}": Rung(
        f"a new channel of {client} for each call{about}",
        f"fresh {features}",
        f"grpcio-new{suffix}",
        "grpcio",
        client,
    )
    for suffix, features, about in (
        ("", "", ""),
        ("-tls", "tls", ", with TLS"),
        ("-aio", "async", ", with asyncio"),
        ("-tls-aio", "tls async", ", with both"),
    )
    for client in ("drop-in", "grpcio")
}
BESIDE_RUST = {
    f"{server}{suffix}-by-{client}": Rung(
        f"{client} calls the server of {server}{about}",
        f"metadata {features}",
        f"rust{suffix}-by-{client}",
        server,
        client,
    )
    for suffix, features, about in (("", "", ""), ("-aio", "async", ", with asyncio"))
    for client in ("grpcio", "h2load")
    for server in ("drop-in", "rust")
}
TYPED = {
    "fastapi": Rung("that dataclass by FastAPI and httpx", server="fastapi", client="httpx"),
    "proxy-model": Rung("`proxy` with a model of Pydantic", "typed model", "proxy"),
    "rows": Rung(f"typed service, a reply of {ROWS} dataclasses", "typed rows", "rows"),
    "rows-interceptor": Rung("the same, intercepted", "typed rows interceptor", "rows"),
    "proxy-bytes": Rung("typed service, --bytes as bytes", "typed bytes", "proxy-bytes"),
    "proxy-array": Rung("the same as a numpy array of float32", "typed array", "proxy-bytes"),
}
WEB = {
    f"{prefix}-{name}": Rung(
        f"{about}, by {server}", f"web {features}", f"fastapi-{name}", server, "web"
    )
    for name, features, about in (
        ("plain", "", "a JSON call"),
        ("async", "async", "the same with an async handler"),
        ("browser", "async browser", "the same from a browser, with a token and CORS"),
        ("burst", "burst", "a server-sent event in a burst"),
        ("paced", "paced", "a server-sent event of paced streams"),
    )
    for prefix, server in (("web", "ours"), ("fastapi", "fastapi"), ("litestar", "litestar"))
}
RUNGS = FEATURES | GRPC | OPEN_STREAMS | NEW_CHANNELS | BESIDE_RUST | TYPED | WEB
SETS = {
    "typed": ["dataclass", "proxy", "proxy-timeout", "fastapi"],
    "features": [*FEATURES, "grpc-in", "grpc-out"],
    "grpc": [*GRPC],
    "streams": [*OPEN_STREAMS],
    "channels": [*NEW_CHANNELS],
    "rust": [*BESIDE_RUST],
    "web": [*WEB],
}
"""Names for several rungs."""

Load = Callable[[int], object]
"""Makes so many calls."""


@dataclass(frozen=True)
class Work:
    """What a client sends: so many calls at a time, each with this text."""

    in_flight: int
    text: str


@dataclass
class Order:
    """Argument and result of the rung `dataclass`."""

    text: str
    count: int
    price: float


# -- servers --------------------------------------------------------------------------------------


def only_yield(call: object) -> Iterator[None]:
    """Intercept a call and do nothing."""
    yield


async def talk(self: object, requests: AsyncIterator[Any], context: object) -> AsyncIterator[Any]:
    """Echo a stream; the method `Talk` of libevrpc's and grpcio's servers."""
    async for request in requests:
        yield request


def shared_settings(rung: Rung) -> dict[str, Any]:
    """Return the arguments that our server and our client have in common."""
    settings: dict[str, Any] = {"state_dir": tempfile.mkdtemp(dir="."), "registry_tls": "off"}
    if "token" in rung:
        settings["token_file"] = "token"
    if "interceptor" in rung:
        settings["interceptors"] = [only_yield]
    if rung.streams:
        settings["calls_per_connection_max"] = 2 * rung.streams
    return settings


@cache
def echoed_type(rung: Rung) -> Any:
    """Return the type of the value that a typed service or FastAPI echoes."""
    if "model" in rung:
        return importlib.import_module("pydantic").create_model("Order", **Order.__annotations__)
    if "array" in rung:
        return importlib.import_module("numpy").ndarray
    return bytes if "bytes" in rung else Order


def typed_shop(rung: Rung) -> Any:
    """Return a typed service that echoes the value of a rung."""
    from libevrpc import service

    def echo(self: object, value: Any) -> Any:
        return value

    def rows(self: object) -> list[Order]:
        return [Order("bolt", count, 0.5) for count in range(ROWS)]

    echo.__annotations__ = dict.fromkeys(("value", "return"), echoed_type(rung))
    return service(type("Shop", (), {"echo": echo, "rows": rows}))


def backend_stub(rung: Rung, descriptor: Any, stack: ExitStack) -> Any:
    """Start the server of the rung `bare` in a further process; return a stub that calls it."""
    from libevrpc import RpcClient, aio

    command = [sys.executable, __file__, "server", "bare", "", "1", "32", "time"]
    pipe = subprocess.PIPE
    process = stack.enter_context(subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True))
    assert process.stdout is not None
    kind: Any = aio.RpcClient if "async" in rung else RpcClient
    return kind(process.stdout.readline().strip(), timeout_s=TIMEOUT_S).stub(descriptor)


def our_server(rung: Rung, registry: str, stack: ExitStack) -> str:
    """Start a server of libevrpc; return its address."""
    if "web" in rung:
        return str(stack.enter_context(web_rungs.our_server(rung)).address)
    from rung_evrpc import AsyncRungBase, RungBase
    from rung_pb2 import DESCRIPTOR, Text

    from libevrpc import RpcServer

    class Service(RungBase):
        def Echo(self, request: Any, controller: Any) -> Any:
            return Text(text=request.text)

        def Many(self, request: Any, controller: Any) -> Iterator[Any]:
            for _ in range(request.count):
                yield Text(text=request.text)

    class AsyncService(AsyncRungBase):
        async def Echo(self, request: Any, controller: Any) -> Any:
            return Text(text=request.text)

        Talk = talk

    class Bare:
        def Echo(self, request: Any) -> Any:
            return Text(text=request.text)

        Many, Talk = Service.Many, talk

    class Shop:
        def text(self, text: str) -> str:
            return text

        def order(self, order: Order) -> Order:
            return order

    class Relay(Bare):
        def Echo(self, request: Any) -> Any:
            return backend.Echo(request)

    class AsyncRelay(Bare):
        async def Echo(self, request: Any) -> Any:
            return await backend.Echo(request)

    settings: dict[str, Any] = shared_settings(rung) | {"report_s": 15}
    if "tls" in rung:
        settings |= {"tls_cert_file": "cert.pem", "tls_key_file": "key.pem"}
    server = RpcServer("127.0.0.1:0", registry=registry or None, **settings)
    if "typed" in rung:
        server.add_object(typed_shop(rung)())
    elif "object" in rung:
        server.add_object(Shop())
    elif "nested" in rung:
        backend = backend_stub(rung, DESCRIPTOR.services_by_name["Rung"], stack)
        relay = AsyncRelay() if "async" in rung else Relay()
        server.add_service(relay, DESCRIPTOR.services_by_name["Rung"])
    else:
        kind = AsyncService if "async" in rung else Service if "base" in rung else Bare
        server.add_service(kind(), DESCRIPTOR.services_by_name["Rung"])
    return stack.enter_context(server).address


def grpcio_server(rung: Rung, registry: str, stack: ExitStack) -> str:
    """Start a server of grpcio, or a replacement; return its address."""
    import grpc
    from rung_pb2 import Text
    from rung_pb2_grpc import RungServicer, add_RungServicer_to_server

    class Service(RungServicer):
        def Echo(self, request: Any, context: Any) -> Any:
            return Text(text=request.text)

        def Many(self, request: Any, context: Any) -> Iterator[Any]:
            for _ in range(request.count):
                yield Text(text=request.text)

    class AsyncService(RungServicer):
        async def Echo(self, request: Any, context: Any) -> Any:
            return Text(text=request.text)

        Talk = talk

    class Pass(grpc.ServerInterceptor):
        def intercept_service(self, go_on: Any, details: Any) -> Any:
            return go_on(details)

    class AsyncPass(grpc.aio.ServerInterceptor):
        async def intercept_service(self, go_on: Any, details: Any) -> Any:
            return await go_on(details)

    def listen(server: Any, service: object) -> str:
        add_RungServicer_to_server(service, server)
        if "tls" not in rung:
            return f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
        pair = Path("key.pem").read_bytes(), Path("cert.pem").read_bytes()
        port = server.add_secure_port("127.0.0.1:0", grpc.ssl_server_credentials([pair]))
        return f"127.0.0.1:{port}"

    package = {"drop-in": "libevrpc.grpc", "rust": "pygrpc_native"}.get(rung.server, "grpc")
    api = importlib.import_module(package)
    if "async" in rung:
        importlib.import_module(f"{package}.aio")
        asyncio.set_event_loop(loop := uvloop.new_event_loop())
        options = [ANY_LENGTH] + [("grpc.max_concurrent_streams", 2 * rung.streams)] * bool(
            rung.streams
        )
        server = api.aio.server(
            interceptors=[AsyncPass()] * ("interceptor" in rung), options=options
        )
        address = listen(server, AsyncService())
        loop.run_until_complete(server.start())
        ThreadPoolExecutor(1).submit(loop.run_forever)
    else:
        server = api.server(
            ThreadPoolExecutor(32),
            interceptors=[Pass()] * ("interceptor" in rung),
            options=[ANY_LENGTH],
        )
        address = listen(server, Service())
        server.start()
    stack.callback(server.stop, 0)  # also keeps it from being collected
    return address


def grpclib_server(rung: Rung, registry: str, stack: ExitStack) -> str:
    """Start a server of grpclib; return its address."""
    from grpclib.const import Cardinality, Handler
    from grpclib.server import Server
    from rung_pb2 import Text

    async def echo(stream: Any) -> None:
        request = await stream.recv_message()
        await stream.send_message(Text(text=request.text))

    async def start() -> None:
        methods = {"/rung.Rung/Echo": Handler(echo, Cardinality.UNARY_UNARY, Text, Text)}
        server = Server([SimpleNamespace(__mapping__=lambda: methods)])  # as its plugin generates
        await server.start(sock=sock)
        stack.callback(server.close)

    # grpclib turns Nagle's algorithm off only where the socket names its protocol.
    sock = socket.socket(socket.AF_INET, socket.SOCK_STREAM, socket.IPPROTO_TCP)
    sock.bind(("127.0.0.1", 0))
    (loop := uvloop.new_event_loop()).run_until_complete(start())
    ThreadPoolExecutor(1).submit(loop.run_forever)
    return f"127.0.0.1:{sock.getsockname()[1]}"


def fastapi_server(rung: Rung, registry: str, stack: ExitStack) -> str:
    """Start FastAPI in its fastest usual form: uvloop, httptools, a coroutine and no log."""
    import uvicorn
    from fastapi import FastAPI

    async def order(order: Any) -> Any:
        return order

    order.__annotations__ = dict.fromkeys(("order", "return"), echoed_type(rung))
    (app := FastAPI()).post("/order")(order)
    if "web" in rung:
        app = web_rungs.fastapi_app(rung)
    sock = socket.socket(socket.AF_INET, socket.SOCK_STREAM, socket.IPPROTO_TCP)
    sock.bind(("127.0.0.1", 0))
    sock.listen()
    config = uvicorn.Config(app, access_log=False, log_level="error", timeout_keep_alive=600)
    ThreadPoolExecutor(1).submit(uvicorn.Server(config).run, [sock])
    return f"127.0.0.1:{sock.getsockname()[1]}"


SERVERS: dict[str, Callable[[Rung, str, ExitStack], str]] = {
    "fastapi": fastapi_server,
    "litestar": lambda rung, registry, stack: web_rungs.start_litestar(rung),
    "ours": our_server,
    "grpcio": grpcio_server,
    "drop-in": grpcio_server,
    "grpclib": grpclib_server,
    "rust": grpcio_server,
}


# -- clients -------------------------------------------------------------------------------------


def traceparent() -> str:
    """Return a new W3C trace context."""
    digits = f"{next(_TRACES) * 0x9E3779B97F4A7C15F39CC0605CEDC835 % 2**128:032x}"
    return f"00-{digits}-{digits[8:24]}-01"


_TRACES = itertools.count(1)


def streams_load(rung: Rung, talk: Callable[[Any], Any], request: Any) -> Load:
    """Return the load of streams. Each opens with an echo, has one while all are open, and ends."""

    async def one_stream() -> AsyncIterator[None]:
        """Do one of the three steps for each item."""
        queue = asyncio.Queue[Any]()

        async def requests() -> AsyncIterator[Any]:
            while (each := await queue.get()) is not None:
                yield each

        responses = aiter(talk(requests()))
        for each in (request, request, None):
            queue.put_nowait(each)
            assert await anext(responses, None) == each
            yield

    async def all_streams() -> None:
        streams = [one_stream() for _ in range(rung.streams)]
        for _ in range(4):  # the fourth time ends the generators
            for start in range(0, rung.streams, STREAMS_AT_ONCE):
                some = streams[start : start + STREAMS_AT_ONCE]
                await asyncio.gather(*(anext(each, None) for each in some))

    def load(count: int) -> None:
        for _ in range(count // rung.streams):
            asyncio.get_event_loop().run_until_complete(all_streams())

    return load


def stub_load(rung: Rung, stub: Any, keywords: Callable[[], dict[str, Any]], work: Work) -> Load:
    """Return the load for a stub of any framework; `keywords` makes those of a call."""
    from rung_pb2 import Text

    echo, request, in_flight, text = stub.Echo, Text(text=work.text), work.in_flight, work.text
    if rung.streams:
        return streams_load(rung, lambda requests: stub.Talk(requests, **keywords()), request)

    def streamed(count: int) -> None:
        assert sum(each.text == text for each in stub.Many(Text(text=text, count=count))) == count

    def one_by_one(count: int) -> None:
        for _ in range(count):
            assert echo(request, **keywords()).text == text

    def batched(count: int) -> None:
        for _ in range(count // in_flight):
            for future in [echo.future(request, **keywords()) for _ in range(in_flight)]:
                assert future.result().text == text

    async def task(count: int) -> None:
        for _ in range(count):
            assert (await echo(request, **keywords())).text == text

    async def tasks(count: int) -> None:
        await asyncio.gather(*(task(count // in_flight) for _ in range(in_flight)))

    if "async" in rung:
        return lambda count: asyncio.get_event_loop().run_until_complete(tasks(count))
    return streamed if "stream" in rung else one_by_one if in_flight == 1 else batched


def our_client(rung: Rung, target: str, work: Work) -> Load:
    """Return the load by a client of libevrpc."""
    from rung_evrpc import AsyncRungClient, RungClient
    from rung_pb2 import Text

    from libevrpc import RpcClient, aio

    settings: dict[str, Any] = shared_settings(rung) | {"timeout_s": TIMEOUT_S}
    if "tls" in rung:
        settings["tls_ca_file"] = "ca.pem"
    if rung.server != "ours":
        settings["wire"] = "grpc"
    if "center" in rung:
        with RpcClient(target, **settings) as probe:
            until_s = time.monotonic() + TIMEOUT_S
            while len(RungClient(probe).Echo.broadcast(Text(), mode="all")) < 3:
                assert time.monotonic() < until_s, "the servers have not registered"
                time.sleep(0.1)
    client = (aio.RpcClient if "async" in rung else RpcClient)(target, **settings)
    if "typed" in rung:
        return proxy_load(rung, client, work)
    if "object" in rung:
        return object_load(rung, client, work)
    stub = (AsyncRungClient if "async" in rung else RungClient)(client)
    if "metadata" in rung:
        return stub_load(rung, stub, lambda: {"metadata": {"traceparent": traceparent()}}, work)
    return stub_load(rung, stub, dict, work)


def object_load(rung: Rung, client: Any, work: Work) -> Load:
    """Return the load for the plain object."""
    name, result, in_flight = "Shop.text", None, work.in_flight
    value: object = work.text
    if "dataclass" in rung:
        name, value, result = "Shop.order", Order(work.text, 3, 1.5), Order

    def one_by_one(count: int) -> None:
        for _ in range(count):
            assert client.call(name, value, result=result) == value

    def batched(count: int) -> None:
        for _ in range(count // in_flight):
            for future in [client.future(name, value, result=result) for _ in range(in_flight)]:
                assert future.result() == value

    return one_by_one if in_flight == 1 else batched


def proxy_load(rung: Rung, client: Any, work: Work) -> Load:
    """Return the load for the typed service, one call at a time."""
    shop = client.proxy(typed_shop(rung), **{"timeout_s": 2.0} if "timeout" in rung else {})
    if "rows" in rung:
        return lambda count: [shop.rows()[ROWS - 1] for _ in range(count)]
    value: Any = work.text.encode() if "bytes" in rung else Order(work.text, 3, 1.5)
    if "model" in rung:
        value = echoed_type(rung)(**vars(value))
    if "array" in rung:
        value = importlib.import_module("numpy").ones(len(work.text) // 4, "float32")

    def whole(count: int) -> None:
        for _ in range(count):
            assert shop.echo(value) == value

    def by_its_fields(count: int) -> None:  # a model compares more slowly than a dataclass
        for _ in range(count):
            assert vars(shop.echo(value)) == vars(value)

    def by_its_end(count: int) -> None:  # numpy compares at another speed than bytes
        for _ in range(count):
            assert shop.echo(value)[len(value) - 1] == value[-1]

    if "model" in rung:
        return by_its_fields
    return whole if isinstance(value, Order) else by_its_end


def httpx_client(rung: Rung, target: str, work: Work) -> Load:
    """Return the load by httpx on a kept connection."""
    import httpx

    client, value = (
        httpx.Client(base_url=f"http://{target}", trust_env=False),
        Order(work.text, 3, 1.5),
    )

    def load(count: int) -> None:
        for _ in range(count):
            assert Order(**client.post("/order", json=vars(value)).json()) == value

    return load


def channels_load(rung: Rung, connect: Callable[[], tuple[Any, Any]], work: Work) -> Load:
    """Return the load that opens and closes a channel for each call. `connect` adds its stub."""
    from rung_pb2 import Text

    request = Text(text=work.text)

    def one_by_one(count: int) -> None:
        for _ in range(count):
            channel, stub = connect()
            with channel:
                assert stub.Echo(request, timeout=TIMEOUT_S) == request

    async def task(count: int) -> None:
        for _ in range(count):
            channel, stub = connect()
            async with channel:
                assert await stub.Echo(request, timeout=TIMEOUT_S) == request

    if "async" in rung:
        return lambda count: asyncio.get_event_loop().run_until_complete(task(count))
    return one_by_one


def grpcio_client(rung: Rung, target: str, work: Work) -> Load:
    """Return the load by grpcio's channel or its drop-in. Calls have a deadline, as ours do."""
    import grpc
    from rung_pb2_grpc import RungStub

    class Pass(grpc.UnaryUnaryClientInterceptor):
        def intercept_unary_unary(self, go_on: Any, details: Any, request: Any) -> Any:
            return go_on(details, request)

    class AsyncPass(grpc.aio.UnaryUnaryClientInterceptor):
        async def intercept_unary_unary(self, go_on: Any, details: Any, request: Any) -> Any:
            return await go_on(details, request)

    library = importlib.import_module("libevrpc.grpc") if rung.client == "drop-in" else grpc
    api = library.aio if "async" in rung else library
    settings: dict[str, Any] = {"options": [("grpc.enable_http_proxy", 0), ANY_LENGTH]}
    if "interceptor" in rung and "async" in rung:
        settings["interceptors"] = [AsyncPass()]
    roots = Path("ca.pem").read_bytes()

    def connect() -> Any:
        if "tls" not in rung:
            return api.insecure_channel(target, **settings)
        return api.secure_channel(target, grpc.ssl_channel_credentials(roots), **settings)

    if "fresh" in rung:
        return channels_load(rung, lambda: (channel := connect(), RungStub(channel)), work)
    channel = connect()
    if "interceptor" in rung and "async" not in rung:
        channel = grpc.intercept_channel(channel, Pass())
    bearer = "authorization", f"Bearer {Path('token').read_text()}"

    def keywords() -> dict[str, Any]:
        return {"timeout": TIMEOUT_S, "metadata": (bearer, ("traceparent", traceparent()))}

    chosen = keywords if "metadata" in rung else {"timeout": TIMEOUT_S}.copy
    return stub_load(rung, RungStub(channel), chosen, work)


def grpclib_client(rung: Rung, target: str, work: Work) -> Load:
    """Return the load by a client of grpclib."""
    from grpclib.client import Channel, StreamStreamMethod, UnaryUnaryMethod
    from rung_pb2 import Text

    host, _, port = target.rpartition(":")
    channel = Channel(host, int(port))

    async def talk(requests: AsyncIterator[Any], timeout: float) -> AsyncIterator[Any]:
        async with StreamStreamMethod(channel, "/rung.Rung/Talk", Text, Text).open(
            timeout=timeout
        ) as stream:
            async for request in requests:
                await stream.send_message(request)
                yield await stream.recv_message()
            await stream.end()

    stub = SimpleNamespace(Echo=UnaryUnaryMethod(channel, "/rung.Rung/Echo", Text, Text), Talk=talk)
    return stub_load(rung, stub, {"timeout": TIMEOUT_S}.copy, work)


def http_client(rung: Rung, target: str, work: Work) -> Load:
    """Return the load of curl's request, on a kept connection for each call in flight."""
    host, _, port = target.rpartition(":")
    body, in_flight = json.dumps({"text": work.text}), work.in_flight
    request = (
        f"POST /rung.Rung/Echo HTTP/1.1\r\nHost: {target}\r\nUser-Agent: ladder\r\nAccept: */*\r\n"
        f"Content-Type: application/json\r\nContent-Length: {len(body)}\r\n\r\n{body}"
    ).encode()

    def load(count: int) -> None:
        for _ in range(count // in_flight):
            for sock in sockets:
                sock.sendall(request)
            for sock in sockets:
                reply = sock.recv(RECEIVE_BYTES)
                while b"}" not in reply and (more := sock.recv(RECEIVE_BYTES)):
                    reply += more
                assert work.text.encode() in reply, reply[:200]

    sockets = [socket.create_connection((host, int(port)), TIMEOUT_S) for _ in range(in_flight)]
    load(in_flight)
    return load


def h2load_client(rung: Rung, target: str, work: Work) -> Load:
    """Return the load of nghttp2's h2load, which is fast enough to keep a server busy."""
    from rung_pb2 import Text

    message = Text(text=work.text).SerializeToString()
    body = Path(f"body.{os.getpid()}")
    body.write_bytes(b"\0" + len(message).to_bytes(4) + message)
    command = ["h2load", f"-m{work.in_flight}", "-d", str(body), f"http://{target}/rung.Rung/Echo"]
    command += ["-H", "content-type: application/grpc", "-H", "te: trailers"]

    def load(count: int) -> None:
        report = subprocess.check_output([*command, f"-n{count}"], text=True, timeout=TIMEOUT_S)
        assert f"({count * body.stat().st_size}) data" in report, report

    return load


CLIENTS: dict[str, Callable[[Rung, str, Work], Load]] = {
    "ours": our_client,
    "grpcio": grpcio_client,
    "drop-in": grpcio_client,
    "grpclib": grpclib_client,
    "h2load": h2load_client,
    "http": http_client,
    "httpx": httpx_client,
    "web": lambda rung, target, work: web_rungs.client(rung, target, work.in_flight, work.text),
}


# -- a child -------------------------------------------------------------------------------------


def allow_for_callgrind(side: str) -> None:
    """Stretch the times by which libevrpc chooses its path, since all runs much slower."""
    importlib.import_module(f"libevrpc.{side}.{side}")
    for name, module in list(sys.modules.items()):
        if name.startswith("libevrpc."):
            for limit in STRETCHED & vars(module).keys():
                setattr(module, limit, 500 * getattr(module, limit))
    os.environ["LIBEVRPC_SERVER_INLINE_WARN_S"] = os.environ["LIBEVRPC_SERVER_SLOW_CALL_S"] = "60"
    os.environ["LIBEVRPC_CLIENT_CONNECT_TIMEOUT_S"] = "60"


def child(side: str, name: str, target: str, in_flight: str, text_bytes: str, meter: str) -> None:
    """Be a server or a client.

    For each number that is read, make so many calls (a server: 0), then print the processor time.
    """
    rung, stack, load, address = RUNGS[name], ExitStack(), None, "ready"
    sys.path.insert(0, os.getcwd())
    if meter == "instructions" and getattr(rung, side) in ("ours", "drop-in"):
        allow_for_callgrind(side)
    if side == "server":
        address = SERVERS[rung.server](rung, target, stack)
    else:
        asyncio.set_event_loop(uvloop.new_event_loop())
        load = CLIENTS[rung.client](rung, target, Work(int(in_flight), "x" * int(text_bytes)))
    print(address, flush=True)
    for line in sys.stdin:
        if load and int(line):
            load(int(line))
        os.getpgrp()  # callgrind writes its count here
        print(time.process_time(), flush=True)
    os._exit(0)


if __name__ == "__main__":
    child(*sys.argv[1:])
