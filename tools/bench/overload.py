"""Measure the useful throughput of a server under rising load, beside grpcio.

Calls arrive at random, whether or not earlier ones were answered. A cell is the rate of the calls
that succeed, as a share of the server's capacity. Needs the extra `bench`.
"""

import argparse
import asyncio
import logging
import multiprocessing
import random
import threading
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, NamedTuple

from libevrpc import RpcClient, RpcServer

PLACES = 32
"""The workers of a server, or the size of the pool that its async handlers wait for."""
SERVERS = {"ours": "libevrpc", "auto": "`auto`", "grpcio": "grpcio"}
"""`auto` is a server of libevrpc that has this `concurrency_max`."""
COLOURS = {"ours": "#2563eb", "grpcio": "#111827"}
COUNTED_S = 10.0
SLOWNESS = 3.0
_PROCESSES = multiprocessing.get_context("spawn")


@dataclass(frozen=True)
class Workload:
    """What the handler does, and for how long it is called.

    Attributes:
        handler: a method of `Shop`.
        draw_s: returns the time of a call.
        capacity: the calls per second that a server can finish.
        warm_up_s: the time before the calls are counted, in which the queue fills.
        is_slow_first: during the warm-up, calls take `SLOWNESS` times as long.
    """

    title: str
    handler: str
    draw_s: Callable[[random.Random], float]
    capacity: float
    timeout_s: float
    loads: tuple[float, ...] = (0.8, 1.5, 3.0)
    warm_up_s: float = 20.0
    is_slow_first: bool = False


def _about(mean_s: float, rng: random.Random) -> float:
    return mean_s * rng.uniform(0.75, 1.25)


def _short_or_long(rng: random.Random) -> float:
    return rng.choice((0.001, 2.0))


WORKLOADS = {
    "waits": Workload(
        "Waits for 1 s",
        "wait",
        partial(_about, 1.0),
        PLACES,
        5.0,
        loads=(0.5, 0.8, 1.0, 1.25, 1.5, 2.0, 3.0),
    ),
    "pool": Workload("Awaits a pool, then 1 s", "use_pool", partial(_about, 1.0), PLACES, 5.0),
    "mixed": Workload("Waits for 1 ms or 2 s", "wait", _short_or_long, PLACES, 5.0),
    "computes": Workload("Computes for 20 ms", "compute", partial(_about, 0.02), 50.0, 3.0),
    "recovers": Workload(
        "Waits for 1 s, after a minute of 3 s",
        "wait",
        partial(_about, 1.0),
        PLACES,
        5.0,
        loads=(0.8,),
        warm_up_s=60.0,
        is_slow_first=True,
    ),
}


class Shop:
    """Spends the seconds that a request names."""

    def __init__(self) -> None:
        self._pool = asyncio.Semaphore(PLACES)

    def wait(self, request: bytes, context: object = None) -> bytes:
        """Sleep."""
        time.sleep(float(request))
        return b""

    def compute(self, request: bytes, context: object = None) -> bytes:
        """Use the processor."""
        until_s = time.thread_time() + float(request)
        while time.thread_time() < until_s:
            sum(range(1000))
        return b""

    async def use_pool(self, request: bytes, context: object = None) -> bytes:
        """Sleep with a place in the pool."""
        async with self._pool:
            return await asyncio.sleep(float(request), b"")


def _serve(server_name: str, handler: str, pipe: Connection) -> None:
    logging.disable()
    if server_name == "grpcio":
        asyncio.run(_serve_grpcio(handler, pipe))
        return
    settings: Any = {"concurrency_max": "auto"} if server_name == "auto" else {}
    server = RpcServer("127.0.0.1:0", workers=PLACES, **settings)
    server.add_object(Shop())
    server.start()
    pipe.send(server.address)
    threading.Event().wait()


async def _serve_grpcio(handler: str, pipe: Connection) -> None:
    import grpc

    methods: Any = {handler: grpc.unary_unary_rpc_method_handler(getattr(Shop(), handler))}
    is_async = handler == "use_pool"
    make: Any = grpc.aio.server if is_async else grpc.server
    server = make(
        ThreadPoolExecutor(PLACES), [grpc.method_handlers_generic_handler("Shop", methods)]
    )
    port = server.add_insecure_port("127.0.0.1:0")
    started = server.start()
    if is_async:
        await started
    pipe.send(f"127.0.0.1:{port}")
    await asyncio.Event().wait()


def _caller(server_name: str, address: str, workload: Workload) -> Callable[[bytes], Any]:
    """Return a function that starts a call, and returns its future."""
    if server_name != "grpcio":
        client = RpcClient(address, timeout_s=workload.timeout_s)
        return partial(client.future, f"Shop.{workload.handler}")
    import grpc

    channel = grpc.insecure_channel(address, [("grpc.enable_http_proxy", 0)])
    method: Any = channel.unary_unary(f"/Shop/{workload.handler}")
    return partial(method.future, timeout=workload.timeout_s)


class Cell(NamedTuple):
    """One measurement."""

    workload: Workload
    load: float
    server_name: str


def measure(cell: Cell) -> float:
    """Return the calls that succeed in the counted time, as a share of the capacity."""
    workload = cell.workload
    pipe, child_end = _PROCESSES.Pipe()
    server = _PROCESSES.Process(target=_serve, args=(cell.server_name, workload.handler, child_end))
    server.start()
    successes_s: list[float] = []

    def on_done(future: Any) -> None:
        if future.exception() is None:
            successes_s.append(time.monotonic() - zero_s)

    try:
        call = _caller(cell.server_name, pipe.recv(), workload)
        call(b"0").exception()
        rng = random.Random(1)
        until_s = workload.warm_up_s + COUNTED_S
        zero_s = time.monotonic()
        at_s = 0.0
        while (at_s := at_s + rng.expovariate(cell.load * workload.capacity)) < until_s:
            is_slow = workload.is_slow_first and at_s < workload.warm_up_s
            run_s = workload.draw_s(rng) * (SLOWNESS if is_slow else 1.0)
            time.sleep(max(0.0, zero_s + at_s - time.monotonic()))
            call(b"%f" % run_s).add_done_callback(on_done)
    finally:
        server.kill()
    counted = sum(workload.warm_up_s <= each < until_s for each in successes_s)
    return counted / COUNTED_S / workload.capacity


def plot(loads: tuple[float, ...], shares: dict[str, list[float]]) -> str:
    """Return an SVG image of each server's useful throughput against the load."""
    left, bottom, x_unit, y_unit = 70, 260, 170, 200

    def text(x: float, y: float, words: str, anchor: str = "middle", colour: str = "black") -> str:
        return f'<text x="{x:g}" y="{y:g}" text-anchor="{anchor}" fill="{colour}">{words}</text>'

    parts = ['<rect width="100%" height="100%" fill="white"/>']
    for share in (0.0, 0.5, 1.0):
        y = bottom - share * y_unit
        parts.append(f'<path d="M{left} {y:g}h{max(loads) * x_unit:g}" stroke="#d1d5db"/>')
        parts.append(text(left - 8, y + 4, f"{share:.0%}", "end"))
    for load in range(int(max(loads)) + 1):
        parts.append(text(left + load * x_unit, bottom + 18, f"{load:.0%}"))
    parts.append(text(left, 20, "Calls that succeed, as a share of the capacity", "start"))
    parts.append(text(left + max(loads) * x_unit / 2, bottom + 38, "Load"))
    for place, (name, colour) in enumerate(COLOURS.items()):
        points = zip((0.0, *loads), (0.0, *shares[name]), strict=True)
        path = " ".join(f"{left + x * x_unit:g},{bottom - y * y_unit:.1f}" for x, y in points)
        parts.append(f'<polyline points="{path}" fill="none" stroke="{colour}" stroke-width="2"/>')
        parts.append(text(left + 110 * place, 42, f"&#9679; {SERVERS[name]}", "start", colour))
    head = '<svg xmlns="http://www.w3.org/2000/svg" width="620" height="310"'
    return f'{head} font-family="sans-serif" font-size="12">{"".join(parts)}</svg>\n'


def main() -> None:
    """Print a row for each workload and load."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", nargs="+", choices=WORKLOADS, default=list(WORKLOADS))
    parser.add_argument("--plot", type=Path, help="write the plot of `waits` to this SVG file")
    given = parser.parse_args()
    print(f"| Handler | Load | {' | '.join(SERVERS.values())} |")
    print(f"| --- | ---: |{' ---: |' * len(SERVERS)}")
    for name in given.only:
        workload = WORKLOADS[name]
        cells = [Cell(workload, load, each) for load in workload.loads for each in SERVERS]
        at_once = 1 if workload.handler == "compute" else 3 * len(SERVERS)
        with ProcessPoolExecutor(at_once, _PROCESSES, max_tasks_per_child=1) as pool:
            results = list(pool.map(measure, cells))
        shares = {each: results[place :: len(SERVERS)] for place, each in enumerate(SERVERS)}
        for load, *row in zip(workload.loads, *shares.values(), strict=True):
            print(
                f"| {workload.title} | {' | '.join(f'{x:.0%}' for x in (load, *row))} |", flush=True
            )
        if name == "waits" and given.plot:
            given.plot.write_text(plot(workload.loads, shares), encoding="utf-8")


if __name__ == "__main__":
    main()
