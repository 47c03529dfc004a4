"""The rungs of ladder.py, and the program that is the server or the client of one of them.

It runs in a folder with the generated stubs, the certificates and the token.
"""

# The generated modules exist only in that folder, and the handlers have the names of the .proto.
# mypy: disable-error-code="import-not-found,misc"
# ruff: noqa: N802
from __future__ import annotations

import asyncio
import importlib
import itertools
import json
import os
import socket
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import uvloop

TEXT = "x" * 32
TIMEOUT_S = 60.0
STRETCHED = {
    *("FAST_HANDLER_S", "SAMPLE_EVERY_S", "TAKEOVER_S"),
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
}
"""


@dataclass(frozen=True)
class Rung:
    """A configuration: its features as words, and the grpcio rung that does the same work."""

    about: str
    features: str = ""
    rival: str = "grpcio"

    def __contains__(self, feature: str) -> bool:
        return feature in self.features.split()


ALL = "base token metadata interceptor tls"
GRPCIO = "grpcio-server grpcio-client"
RUNGS = {
    "bare": Rung("handler(request), default settings, one address"),
    "controller": Rung("the generated base class: handler(request, controller)", "base"),
    "object": Rung("plain object, a text each way", "object"),
    "dataclass": Rung("plain object, a dataclass of three fields each way", "object dataclass"),
    "center": Rung("center:// with three servers, which are summed", "center"),
    "token": Rung("a token", "token"),
    "metadata": Rung("a traceparent that differs in each call", "metadata"),
    "interceptor": Rung("on each side one interceptor that only yields", "interceptor"),
    "async": Rung("async def handler, aio client", "async", "grpcio-aio"),
    "tls": Rung("TLS", "tls"),
    "production-one": Rung(f"{ALL}; one address", ALL, "grpcio-production"),
    "production": Rung("the same by center://", f"center {ALL}", "grpcio-production"),
    "production-async": Rung("the same, async", f"center async {ALL}", "grpcio-production-aio"),
    "stream": Rung("a stream of short responses", "base stream", "grpcio-stream"),
    "http": Rung("JSON over HTTP/1.1; the client is a bare socket", "http"),
    "grpc-in": Rung("grpcio's client calls our server", "base grpcio-client"),
    "grpc-out": Rung("our client calls grpcio's server", "grpcio-server"),
    "grpcio": Rung("grpcio on both sides", GRPCIO),
    "grpcio-aio": Rung("grpc.aio on both sides", f"{GRPCIO} async"),
    "grpcio-stream": Rung("grpcio, a stream of short responses", f"{GRPCIO} stream"),
    "grpcio-production": Rung(
        "grpcio as production-one; the token is not checked", f"{GRPCIO} {ALL}"
    ),
    "grpcio-production-aio": Rung("the same by grpc.aio", f"{GRPCIO} async {ALL}"),
}

Load = Callable[[int], object]
"""Makes so many calls."""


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


def shared_settings(rung: Rung) -> dict[str, Any]:
    """Return the arguments that our server and our client have in common."""
    settings: dict[str, Any] = {"state_dir": tempfile.mkdtemp(dir="."), "registry_tls": "off"}
    if "token" in rung:
        settings["token_file"] = "token"
    if "interceptor" in rung:
        settings["interceptors"] = [only_yield]
    return settings


def our_server(rung: Rung, registry: str, stack: ExitStack) -> str:
    """Start a server of libevrpc; return its address."""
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

    class Bare:
        def Echo(self, request: Any) -> Any:
            return Text(text=request.text)

        Many = Service.Many

    class Shop:
        def text(self, text: str) -> str:
            return text

        def order(self, order: Order) -> Order:
            return order

    settings: dict[str, Any] = shared_settings(rung) | {"report_s": 15}
    if "tls" in rung:
        settings |= {"tls_cert_file": "cert.pem", "tls_key_file": "key.pem"}
    server = RpcServer("127.0.0.1:0", registry=registry or None, **settings)
    if "object" in rung:
        server.add_object(Shop())
    else:
        kind = AsyncService if "async" in rung else Service if "base" in rung else Bare
        server.add_service(kind(), DESCRIPTOR.services_by_name["Rung"])
    return stack.enter_context(server).address


def grpcio_server(rung: Rung, stack: ExitStack) -> str:
    """Start a server of grpcio; return its address."""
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

    server: Any
    if "async" in rung:
        asyncio.set_event_loop(loop := uvloop.new_event_loop())
        server = grpc.aio.server(interceptors=[AsyncPass()] * ("interceptor" in rung))
        address = listen(server, AsyncService())
        loop.run_until_complete(server.start())
        ThreadPoolExecutor(1).submit(loop.run_forever)
    else:
        server = grpc.server(
            ThreadPoolExecutor(32), interceptors=[Pass()] * ("interceptor" in rung)
        )
        address = listen(server, Service())
        server.start()
    stack.callback(server.stop, 0)  # also keeps it from being collected
    return address


# -- clients -------------------------------------------------------------------------------------


def traceparent() -> str:
    """Return a new W3C trace context."""
    digits = f"{next(_TRACES) * 0x9E3779B97F4A7C15F39CC0605CEDC835 % 2**128:032x}"
    return f"00-{digits}-{digits[8:24]}-01"


_TRACES = itertools.count(1)


def stub_load(
    rung: Rung, stub: Any, keywords: Callable[[], dict[str, Any]], in_flight: int
) -> Load:
    """Return the load for a stub of either framework; `keywords` makes those of a call."""
    from rung_pb2 import Text

    echo, request = stub.Echo, Text(text=TEXT)

    def streamed(count: int) -> None:
        assert sum(each.text == TEXT for each in stub.Many(Text(text=TEXT, count=count))) == count

    def one_by_one(count: int) -> None:
        for _ in range(count):
            assert echo(request, **keywords()).text == TEXT

    def batched(count: int) -> None:
        for _ in range(count // in_flight):
            for future in [echo.future(request, **keywords()) for _ in range(in_flight)]:
                assert future.result().text == TEXT

    async def task(count: int) -> None:
        for _ in range(count):
            assert (await echo(request, **keywords())).text == TEXT

    async def tasks(count: int) -> None:
        await asyncio.gather(*(task(count // in_flight) for _ in range(in_flight)))

    if "async" in rung:
        return lambda count: asyncio.get_event_loop().run_until_complete(tasks(count))
    return streamed if "stream" in rung else one_by_one if in_flight == 1 else batched


def our_client(rung: Rung, target: str, in_flight: int) -> Load:
    """Return the load by a client of libevrpc."""
    from rung_evrpc import AsyncRungClient, RungClient
    from rung_pb2 import Text

    from libevrpc import RpcClient, aio

    settings: dict[str, Any] = shared_settings(rung) | {"timeout_s": TIMEOUT_S}
    if "tls" in rung:
        settings["tls_ca_file"] = "ca.pem"
    if "grpcio-server" in rung:
        settings["wire"] = "grpc"
    if "center" in rung:
        with RpcClient(target, **settings) as probe:
            until_s = time.monotonic() + TIMEOUT_S
            while len(RungClient(probe).Echo.broadcast(Text(), mode="all")) < 3:
                assert time.monotonic() < until_s, "the servers have not registered"
                time.sleep(0.1)
    client = (aio.RpcClient if "async" in rung else RpcClient)(target, **settings)
    if "object" in rung:
        return object_load(rung, client, in_flight)
    stub = (AsyncRungClient if "async" in rung else RungClient)(client)
    if "metadata" in rung:
        return stub_load(
            rung, stub, lambda: {"metadata": {"traceparent": traceparent()}}, in_flight
        )
    return stub_load(rung, stub, dict, in_flight)


def object_load(rung: Rung, client: Any, in_flight: int) -> Load:
    """Return the load for the plain object."""
    name, result = "Shop.text", None
    value: object = TEXT
    if "dataclass" in rung:
        name, value, result = "Shop.order", Order(TEXT, 3, 1.5), Order

    def one_by_one(count: int) -> None:
        for _ in range(count):
            assert client.call(name, value, result=result) == value

    def batched(count: int) -> None:
        for _ in range(count // in_flight):
            for future in [client.future(name, value, result=result) for _ in range(in_flight)]:
                assert future.result() == value

    return one_by_one if in_flight == 1 else batched


def grpcio_client(rung: Rung, target: str, in_flight: int) -> Load:
    """Return the load by a client of grpcio. Its calls have a deadline, as all of ours do."""
    import grpc
    from rung_pb2_grpc import RungStub

    class Pass(grpc.UnaryUnaryClientInterceptor):
        def intercept_unary_unary(self, go_on: Any, details: Any, request: Any) -> Any:
            return go_on(details, request)

    class AsyncPass(grpc.aio.UnaryUnaryClientInterceptor):
        async def intercept_unary_unary(self, go_on: Any, details: Any, request: Any) -> Any:
            return await go_on(details, request)

    api = grpc.aio if "async" in rung else grpc
    settings: dict[str, Any] = {"options": [("grpc.enable_http_proxy", 0)]}
    if "interceptor" in rung and "async" in rung:
        settings["interceptors"] = [AsyncPass()]
    if "tls" in rung:
        trust = grpc.ssl_channel_credentials(Path("ca.pem").read_bytes())
        channel = api.secure_channel(f"ipv4:{target}", trust, **settings)
    else:
        channel = api.insecure_channel(f"ipv4:{target}", **settings)
    if "interceptor" in rung and "async" not in rung:
        channel = grpc.intercept_channel(channel, Pass())
    bearer = "authorization", f"Bearer {Path('token').read_text()}"

    def keywords() -> dict[str, Any]:
        return {"timeout": TIMEOUT_S, "metadata": (bearer, ("traceparent", traceparent()))}

    chosen = keywords if "metadata" in rung else {"timeout": TIMEOUT_S}.copy
    return stub_load(rung, RungStub(channel), chosen, in_flight)


def http_client(target: str, in_flight: int) -> Load:
    """Return the load of curl's request, on a kept connection for each call in flight."""
    host, _, port = target.rpartition(":")
    body = json.dumps({"text": TEXT})
    request = (
        f"POST /rung.Rung/Echo HTTP/1.1\r\nHost: {target}\r\nUser-Agent: ladder\r\nAccept: */*\r\n"
        f"Content-Type: application/json\r\nContent-Length: {len(body)}\r\n\r\n{body}"
    ).encode()

    def load(count: int) -> None:
        for _ in range(count // in_flight):
            for sock in sockets:
                sock.sendall(request)
            for sock in sockets:
                reply = sock.recv(4096)
                while b"}" not in reply and (more := sock.recv(4096)):
                    reply += more
                assert TEXT.encode() in reply, reply

    sockets = [socket.create_connection((host, int(port)), TIMEOUT_S) for _ in range(in_flight)]
    load(in_flight)
    return load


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


def child(side: str, name: str, target: str, in_flight: str, meter: str) -> None:
    """Be a server or a client.

    For each number that is read, make so many calls (a server: 0), then print the processor time.
    """
    rung, stack, load, address = RUNGS[name], ExitStack(), None, "ready"
    sys.path.insert(0, os.getcwd())
    if meter == "instructions" and f"grpcio-{side}" not in rung:
        allow_for_callgrind(side)
    if side == "server" and "grpcio-server" in rung:
        address = grpcio_server(rung, stack)
    elif side == "server":
        address = our_server(rung, target, stack)
    elif "http" in rung:
        load = http_client(target, int(in_flight))
    else:
        asyncio.set_event_loop(uvloop.new_event_loop())
        make = grpcio_client if "grpcio-client" in rung else our_client
        load = make(rung, target, int(in_flight))
    print(address, flush=True)
    for line in sys.stdin:
        if load and int(line):
            load(int(line))
        os.getpgrp()  # callgrind writes its count here
        print(time.process_time(), flush=True)
    os._exit(0)


if __name__ == "__main__":
    child(*sys.argv[1:])
