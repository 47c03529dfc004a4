"""Measure coroutines beside grpcio, streams, outliers, busy handlers.

Needs the extra `bench`. Servers are child processes of this program.
"""

import argparse
import asyncio
import os
import random
import socket
import sys
import tempfile
import time
import timeit
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from http.client import HTTPConnection
from pathlib import Path
from statistics import median
from typing import Any, cast

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # the packages of tools/

from launch.process import Process

from libevrpc import (
    ClientController,
    RpcClient,
    RpcError,
    RpcServer,
    ServerController,
    StatusCode,
    aio,
    inline,
)

MIB = 2**20
MANY = 10_000
WORKERS = 4


class Bench:
    """The service of all parts."""

    fault = "", 1.0

    def echo(self, data: bytes, *_: object) -> bytes:
        return data

    async def nap(self, seconds: bytes, *_: object) -> bytes:
        return await asyncio.sleep(float(seconds), seconds)

    def work(self, seconds: float) -> None:
        time.sleep(seconds * self.fault[1])
        if self.fault[0] and random.random() < 0.5:
            raise RpcError(StatusCode[self.fault[0]], "as asked")

    quick = staticmethod(inline(lambda data: data))

    def hold(self, burn_s: float, block_s: float) -> None:
        until_s = time.monotonic() + burn_s
        while time.monotonic() < until_s:
            continue
        if block_s:
            time.sleep(block_s)

    def set_fault(self, code: str, slowdown: float) -> None:
        self.fault = code, slowdown

    def down(self) -> Iterator[bytes]:
        for _ in range(16_384):
            yield bytes(65_536)

    def up(self, controller: ServerController) -> None:
        for _ in controller.accept_stream(None):
            time.sleep(0.0002)


# -- children ---------------------------------------------------------------------------


def serve_libevrpc(workers: str = str(WORKERS)) -> None:
    server = RpcServer("127.0.0.1:0", workers=int(workers), calls_per_connection_max=MANY)
    server.add_object(Bench())
    server.start()
    print(server.address, flush=True)
    server.wait()


def serve_grpc_aio() -> None:
    import grpc
    import uvloop

    async def run() -> None:
        pending = "grpc.server.max_pending_requests"
        server = grpc.aio.server(options=[(pending, MANY), (f"{pending}_hard_limit", MANY)])
        methods: Any = {"nap": grpc.unary_unary_rpc_method_handler(Bench().nap)}
        server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("Bench", methods)])
        address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
        await server.start()
        print(address, flush=True)
        await server.wait_for_termination()

    uvloop.run(run())


def serve_fastapi(kind: str, target: str) -> None:
    """Each GET /CALLS/SECONDS awaits that many calls at once."""
    import fastapi
    import uvicorn

    app, kept = fastapi.FastAPI(), list[Any]()

    def connect() -> Any:
        if kind == "libevrpc":
            return partial(
                aio.RpcClient(target, timeout_s=60, calls_per_connection_max=MANY).call, "Bench.nap"
            )
        import grpc

        return grpc.aio.insecure_channel(target).unary_unary("/Bench/nap")

    async def page(calls: int, seconds: str) -> int:
        if not kept:
            kept.append(connect())
        return len(await asyncio.gather(*(kept[0](seconds.encode()) for _ in range(calls))))

    app.get("/{calls}/{seconds}")(page)
    with socket.create_server(("127.0.0.1", 0)) as sock:
        print(f"127.0.0.1:{sock.getsockname()[1]}", flush=True)
        uvicorn.Server(uvicorn.Config(app, log_level="error")).run([sock])


def serve_timer(target: str, method: str) -> None:
    with RpcClient(target) as client:
        took = timeit.repeat(
            partial(client.call, f"Bench.{method}", b""),
            partial(time.sleep, 0.001),
            number=1,
            repeat=1000,
        )
    print(f"{sorted(took)[-10] * 1000:.1f}", flush=True)


@contextmanager
def child(*words: str) -> Iterator[tuple[Process, str]]:
    with tempfile.TemporaryDirectory() as folder:
        process = Process(
            [sys.executable, __file__, "--child", *words], Path(folder, "log")
        ).start()
        try:
            yield process, process.first_line()
        finally:
            process.kill()


def peak_mib(process: Process) -> float:
    return int(Path(f"/proc/{process.pid}/status").read_text().split("VmHWM:")[1].split()[0]) / 1024


# -- parts ------------------------------------------------------------------------------


def coroutines() -> None:
    def get(address: str, calls: int, seconds: float) -> float:
        began_s = time.monotonic()
        with closing(HTTPConnection(address)) as connection:
            connection.request("GET", f"/{calls}/{seconds}")
            assert int(connection.getresponse().read()) == calls
        return calls / (time.monotonic() - began_s)

    with ExitStack() as stack:
        servers = {kind: stack.enter_context(child(kind)) for kind in ("libevrpc", "grpc_aio")}
        fronts = {
            kind: stack.enter_context(child("fastapi", kind, each[1]))
            for kind, each in servers.items()
        }
        rates = [{kind: get(each[1], 1000, 0) for kind, each in fronts.items()} for _ in range(15)]
        for kind, (front, address) in fronts.items():
            rate = median(each[kind] for each in rates)
            print(f"{kind}: FastAPI, 1,000 at once: {rate:,.0f} calls/s, {peak_mib(front):.0f} MiB")
            get(address, MANY, 8)
            print(f"{kind}: server with 10,000 asleep: {peak_mib(servers[kind][0]):.0f} MiB")


def streams() -> None:
    for way, pause_s in (("down", 0.0002), ("up", 0.0002), ("down", 0.0)):
        with child("libevrpc") as (server, address), RpcClient(address) as client:
            client.call("Bench.echo", b"")
            Path(f"/proc/{server.pid}/clear_refs").write_text("5")  # resets the peak; see proc(5)
            before, began_s = server.memory_bytes() / MIB, time.monotonic()
            if way == "down":
                for _ in client.stream("Bench.down"):
                    if pause_s:
                        time.sleep(pause_s)
            else:
                with client.open_stream("Bench.up") as stream:
                    for block in Bench().down():
                        stream.send(block)
            speed, grown = 1024 / (time.monotonic() - began_s), peak_mib(server) - before
            print(f"1 GiB {way}, reader pauses {pause_s} s: {speed:.0f} MiB/s, +{grown:.1f} MiB")


def open_loop(
    client: RpcClient, rate: float, seconds: float, work_s: float
) -> list[ClientController]:
    """Start calls at random times, whatever becomes of the earlier ones; return their outcomes."""
    due_s, calls = time.monotonic(), {}
    for _ in range(int(rate * seconds)):
        due_s += random.expovariate(rate)
        time.sleep(max(0.0, due_s - time.monotonic()))
        controller = ClientController()
        calls[client.future("Bench.work", work_s, controller=controller)] = controller
    wait(calls)
    return list(calls.values())


def outliers() -> None:
    for balancer, code in (
        ("p2c", "INTERNAL"),
        ("p2c", "UNAVAILABLE"),
        ("round_robin", "INTERNAL"),
    ):
        with ExitStack() as stack:
            addresses = [stack.enter_context(child("libevrpc"))[1] for _ in range(5)]
            client = stack.enter_context(
                RpcClient(f"list://{','.join(addresses)}", balancer=cast(Any, balancer))
            )
            print(f"{balancer}, {code}: share of the slow and of the failing server, in %")
            for title, seconds, faults in (
                ("before", 1, []),
                ("faulty", 8, [("", 50), (code, 1)]),
                ("healed", 10, [("", 1)] * 2),
            ):
                for address, fault in zip(addresses, faults, strict=False):
                    with RpcClient(address) as direct:
                        direct.call("Bench.set_fault", *fault)
                peers = [each.peer for each in open_loop(client, 500, seconds, 0.001)]
                counts = [Counter(peers[at : at + 500]) for at in range(0, len(peers), 500)]
                print(
                    f"  {title}, each second:",
                    *(f"{each[addresses[0]] / 5:g}/{each[addresses[1]] / 5:g}" for each in counts),
                )


def isolation() -> None:
    """Time an echo beside handlers that were fast, and so may begin on its loop."""

    def hold(client: RpcClient, until_s: float, *seconds: float) -> int:
        calls = 0
        while time.monotonic() < until_s:
            client.call("Bench.hold", *seconds)
            calls += 1
        return calls

    for method, callers, seconds in (("echo", 1, (0.1, 0.0)), ("quick", 100, (0.0, 0.05))):
        with (
            child("libevrpc", "100") as (_, address),
            RpcClient(address) as client,
            ThreadPoolExecutor(callers) as pool,
        ):
            hold(client, time.monotonic() + 0.2, 0, 0)
            until_s = time.monotonic() + 5
            counts = [pool.submit(hold, client, until_s, *seconds) for _ in range(callers)]
            with child("timer", address, method) as (_, p99_ms):
                wait(counts)
            share = sum(each.result() for each in counts) * sum(seconds) / callers / 5
        print(f"{callers} x (burn, block) {seconds}: {share:.2f} of ideal; echo p99 {p99_ms} ms")


def main() -> None:
    parts = {each.__name__: each for each in (coroutines, streams, outliers, isolation)}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("part", nargs="?", choices=parts, help="default: all, about three minutes")
    parser.add_argument("--child", nargs="+", help=argparse.SUPPRESS)
    given = parser.parse_args()
    # The servers stand for programs that call `run`, where this value is the default.
    os.environ.setdefault("LIBEVRPC_SERVER_KEEP_FREED_BYTES", "64 MiB")
    if given.child:
        globals()[f"serve_{given.child[0]}"](*given.child[1:])
        return
    for name in [given.part] if given.part else parts:
        parts[name]()


if __name__ == "__main__":
    main()
