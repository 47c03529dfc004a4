"""Run one of the echo servers that are compared.

python tools/bench/servers.py NAME [--work echo|burn|block]

`burn` computes for 100 us in each call, `block` waits for 50 ms. Every server has 64 threads for
its handlers, where it has such threads. The first line is `listening on HOST:PORT`.
"""

import argparse
import asyncio
import socket
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parent.parent.parent / "samples" / "echo"))

import echo_pb2

THREADS = 64
BURN_S = 100e-6
BLOCK_S = 0.05

Work = Callable[[], object]


def burn() -> None:
    """Compute for `BURN_S` of processor time."""
    until_s = time.thread_time() + BURN_S
    while time.thread_time() < until_s:
        pass


def block() -> None:
    """Wait as for a database."""
    time.sleep(BLOCK_S)


WORKS: dict[str, Work] = {"echo": lambda: None, "burn": burn, "block": block}


def announce(address: str) -> None:
    """Print where the server listens."""
    print(f"listening on {address}", flush=True)


def serve_libevrpc(work: Work, *, inline: bool, processes: int = 1) -> None:
    """Serve PRPC with libevrpc."""
    from libevrpc import RpcServer

    class Echo:
        def echo(self, request: Any) -> Any:
            work()
            return echo_pb2.EchoResponse(response=request.request)

    server = RpcServer("127.0.0.1:0", workers=THREADS, processes=processes)
    server.add_service(Echo(), echo_pb2.DESCRIPTOR.services_by_name["EchoService"], inline=inline)
    server.run(started=lambda: announce(server.address))


def grpc_handlers(echo: Callable[..., Any]) -> Any:
    """Return grpcio's table of the one method."""
    import grpc

    method = grpc.unary_unary_rpc_method_handler(
        echo,
        request_deserializer=echo_pb2.EchoRequest.FromString,
        response_serializer=echo_pb2.EchoResponse.SerializeToString,
    )
    return (grpc.method_handlers_generic_handler("echo.EchoService", {"Echo": method}),)


def serve_grpcio(work: Work) -> None:
    """Serve with grpcio's threads."""
    import grpc

    def echo(request: Any, context: Any) -> Any:
        work()
        return echo_pb2.EchoResponse(response=request.request)

    options = [("grpc.max_receive_message_length", -1)]
    server = grpc.server(ThreadPoolExecutor(THREADS), options=options)
    server.add_generic_rpc_handlers(grpc_handlers(echo))
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    announce(f"127.0.0.1:{port}")
    server.wait_for_termination()


async def serve_grpc_aio(work: Work) -> None:
    """Serve with grpcio's asyncio API."""
    import grpc

    async def echo(request: Any, context: Any) -> Any:
        if work is block:
            await asyncio.sleep(BLOCK_S)
        else:
            work()
        return echo_pb2.EchoResponse(response=request.request)

    server = grpc.aio.server(options=[("grpc.max_receive_message_length", -1)])
    server.add_generic_rpc_handlers(grpc_handlers(echo))
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    announce(f"127.0.0.1:{port}")
    await server.wait_for_termination()


def serve_thriftpy2(work: Work) -> None:
    """Serve with thriftpy2's Cython protocol, a thread for each connection."""
    import thrift_service
    from thriftpy2.rpc import make_server

    class Handler:
        def Echo(self, request: str) -> str:  # noqa: N802  the method's name in the service
            work()
            return request

    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]  # thriftpy2 cannot choose one
    server = make_server(
        thrift_service.SERVICE,
        Handler(),
        "127.0.0.1",
        port,
        client_timeout=None,
        proto_factory=thrift_service.PROTOCOL,
        trans_factory=thrift_service.TRANSPORT,
    )
    server.trans.listen()
    announce(f"127.0.0.1:{port}")
    server.trans.listen = lambda: None  # `serve` would listen again
    server.serve()


async def serve_asyncio(work: Work) -> None:
    """Send whole PRPC frames back with asyncio's streams: no RPC, the cost of reading alone."""

    async def echo(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            while True:
                header = await reader.readexactly(12)
                body = await reader.readexactly(int.from_bytes(header[4:8], "big"))
                work()
                writer.write(header + body)
                await writer.drain()
        except asyncio.IncompleteReadError, ConnectionError:
            writer.close()

    server = await asyncio.start_server(echo, "127.0.0.1", 0, backlog=4096)
    host, port = server.sockets[0].getsockname()
    announce(f"{host}:{port}")
    await server.serve_forever()


SERVERS: dict[str, Callable[[Work], object]] = {
    "libevrpc-inline": lambda work: serve_libevrpc(work, inline=True),
    "libevrpc-workers": lambda work: serve_libevrpc(work, inline=False),
    "libevrpc-inline-2": lambda work: serve_libevrpc(work, inline=True, processes=2),
    "libevrpc-workers-2": lambda work: serve_libevrpc(work, inline=False, processes=2),
    "grpcio": serve_grpcio,
    "grpc.aio": lambda work: asyncio.run(serve_grpc_aio(work)),
    "thriftpy2": serve_thriftpy2,
    "asyncio": lambda work: asyncio.run(serve_asyncio(work)),
}


def main() -> None:
    """Serve until the process is ended."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("name", choices=SERVERS)
    parser.add_argument("--work", choices=WORKS, default="echo")
    arguments = parser.parse_args()
    SERVERS[arguments.name](WORKS[arguments.work])


if __name__ == "__main__":
    main()
