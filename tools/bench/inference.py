"""Measure a server of a model beside mosec: how long calls wait, and their processor time.

    make inference                                  # both parts, about eight minutes
    make inference ARGS="waits --seconds 30"

waits   Four processes with one worker each are half loaded by eight clients. Of the calls, four in
        five sleep for 0.1 s and the others for 2 s. They arrive at random, whether or not earlier
        ones have ended. All servers get the same calls at the same time. A call's wait is its
        duration minus its sleep.
cpu     One process runs the model of samples/embeddings on short texts. The figure is the
        processor time of all the server's processes for each request. The servers take turns in
        short rounds, and start anew several times, since the model's speed differs by process.
"""

import argparse
import heapq
import http.client
import json
import random
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

import psutil

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # the packages of tools/

from inference_servers import PROCESSES
from launch.process import HOST, Process, wait_until

from libevrpc import RpcClient

SERVERS = Path(__file__).resolve().with_name("inference_servers.py")
CLIENTS = 8
SLEEPS_S = (0.1, 0.1, 0.1, 0.1, 2.0)
LOAD = 0.5
REQUESTS_MIN = 64
TIMEOUT_S = 60.0
START_S = 300.0
"""The first start downloads the model."""
WORDS = "the a shop opens at nine refunds take five days our cat sleeps where is my parcel today"

Send = Callable[[dict[str, Any]], object]
"""Makes one call with these arguments, and raises if it fails."""


class Server(NamedTuple):
    process: Process
    port: int
    path: str

    @property
    def address(self) -> str:
        return f"{HOST}:{self.port}"

    @property
    def own_addresses(self) -> str:
        return ",".join(f"{HOST}:{self.port + 1 + each}" for each in range(PROCESSES))

    def processor_s(self) -> float:
        parent = psutil.Process(self.process.pid)
        return sum(sum(each.cpu_times()[:2]) for each in (parent, *parent.children(True)))


class Servers(ExitStack):
    """Starts servers, each on ports of its own, and ends them."""

    def __init__(self) -> None:
        super().__init__()
        self._folder = Path(self.enter_context(TemporaryDirectory()))
        self._port = 20_000

    def start(self, framework: str, kind: str) -> Server:
        self._port += 10
        port = str(self._port)
        is_sleeper = kind == "Sleeper"
        path = "/Sleeper/work" if is_sleeper else "/Model/embed"
        words = ["-m", "libevrpc", "serve", f"{SERVERS}:{kind}", "--listen", f"{HOST}:{port}"]
        words += ["--workers", "1", "--processes", str(PROCESSES if is_sleeper else 1)]
        if framework == "mosec":
            path = "/inference"
            words = [str(SERVERS), kind, "--address", HOST, "--port", port, "--timeout", "60000"]
            words += ["--path", str(self._folder / port), "--log-level", "warning"]
        elif framework == "uvicorn":
            words = ["-m", "uvicorn", f"{SERVERS.stem}:asgi_sleeper", "--host", HOST]
            words += ["--port", port, "--app-dir", str(SERVERS.parent), "--lifespan", "off"]
            words += ["--workers", str(PROCESSES), "--timeout-keep-alive", "3600"]
            words += ["--no-access-log"]
        process = Process([sys.executable, *words], self._folder / f"{port}.log").start()
        self.callback(process.end)
        server = Server(process, self._port, path)
        wait_until(partial(_answers, server, is_sleeper), START_S)
        return server


def _answers(server: Server, is_sleeper: bool) -> bool:
    if not server.process.alive:
        sys.exit(server.process.log_tail())
    with suppress(OSError), http_client(server, keeps_alive=False) as send:
        send({"seconds": 0.0} if is_sleeper else {"text": "hello"})
        return True
    return False


# -- clients ----------------------------------------------------------------------------------


@contextmanager
def http_client(server: Server, keeps_alive: bool = True) -> Iterator[Send]:
    """Yield a client with a pool of connections, as those of requests and httpx have."""

    def send(arguments: dict[str, Any]) -> None:
        try:
            link = idle.pop()
        except IndexError:
            link = stack.enter_context(closing(http.client.HTTPConnection(server.address)))
        link.request("POST", server.path, json.dumps(arguments).encode(), headers)
        reply = link.getresponse()
        reply.read()
        if reply.status != 200:
            raise OSError(f"status {reply.status}")
        if keeps_alive:
            idle.append(link)
        else:
            link.close()

    headers = {"Content-Type": "application/json"}
    idle: list[http.client.HTTPConnection] = []
    with ExitStack() as stack:
        yield send


@contextmanager
def own_client(server: Server, target: str = "", **settings: Any) -> Iterator[Send]:
    method = server.path[1:]
    with RpcClient(target or server.address, timeout_s=TIMEOUT_S, **settings) as client:
        yield lambda given: client.call(method, **given)


@contextmanager
def grpcio_client(server: Server, target: str = "") -> Iterator[Send]:
    import grpc

    options = [("grpc.use_local_subchannel_pool", 1), ("grpc.lb_policy_name", "round_robin")]
    with grpc.insecure_channel(target or server.address, options) as channel:
        method: Any = channel.unary_unary(server.path)
        yield lambda given: method(json.dumps(given).encode(), timeout=TIMEOUT_S)


CALLERS: dict[tuple[str, str], Callable[[Server], Any]] = {
    ("mosec", "HTTP, kept connections"): http_client,
    ("libevrpc", "libevrpc, shared port, `spread_processes`"): partial(
        own_client, spread_processes=True
    ),
    ("libevrpc", "libevrpc, list of the processes"): lambda server: own_client(
        server, f"list://{server.own_addresses}"
    ),
    ("libevrpc", "libevrpc, shared port"): own_client,
    ("libevrpc", "HTTP, a connection for each call"): partial(http_client, keeps_alive=False),
    ("libevrpc", "HTTP, kept connections"): http_client,
    ("libevrpc", "grpcio, shared port"): grpcio_client,
    ("libevrpc", "grpcio, round robin over the processes"): lambda server: grpcio_client(
        server, f"ipv4:{server.own_addresses}"
    ),
    ("uvicorn", "HTTP, a connection for each call"): partial(http_client, keeps_alive=False),
    ("uvicorn", "HTTP, kept connections"): http_client,
}


# -- waits ------------------------------------------------------------------------------------


class Arrival(NamedTuple):
    at_s: float
    client: int
    sleep_s: float


def arrivals(seconds: float, seed: int) -> list[Arrival]:
    rng = random.Random(seed)
    rate = LOAD * PROCESSES / fmean(SLEEPS_S)
    found = [Arrival(0.0, 0, SLEEPS_S[0])]
    while (at_s := found[-1].at_s + rng.expovariate(rate)) < seconds:
        found.append(Arrival(at_s, rng.randrange(CLIENTS), rng.choice(SLEEPS_S)))
    return found


def ideal_waits(calls: Sequence[Arrival]) -> list[float]:
    """Return the waits in one queue in front of all processes."""
    free_s = [0.0] * PROCESSES
    waits_s = []
    for call in calls:
        waits_s.append(max(0.0, free_s[0] - call.at_s))
        heapq.heapreplace(free_s, call.at_s + waits_s[-1] + call.sleep_s)
    return waits_s


def wait_of(send: Send, sleep_s: float) -> float:
    began_s = time.monotonic()
    send({"seconds": sleep_s})
    return time.monotonic() - began_s - sleep_s


def measure_waits(options: argparse.Namespace) -> None:
    calls = arrivals(options.seconds, options.seed)
    with Servers() as servers, ThreadPoolExecutor(1000) as threads:
        clients = {}
        for (framework, caller), connect in CALLERS.items():
            if framework in options.peers:
                server = servers.start(framework, "Sleeper")
                made = [servers.enter_context(connect(server)) for _ in range(CLIENTS)]
                clients[framework, caller] = made
        futures: dict[tuple[str, str], list[Any]] = {name: [] for name in clients}
        began_s = time.monotonic()
        for call in calls:
            time.sleep(max(0.0, began_s + call.at_s - time.monotonic()))
            for name, made in clients.items():
                futures[name].append(threads.submit(wait_of, made[call.client], call.sleep_s))
        rows = {("one ideal queue", "computed"): ideal_waits(calls)}
        for name, each in futures.items():
            rows[name] = [future.result() for future in each if not future.exception()]
            for error in {repr(future.exception()) for future in each} - {"None"}:
                print(name, error, file=sys.stderr)
    print(f"\n{len(calls)} calls in {options.seconds:g} s\n")
    print(
        "| Server | Callers | Mean wait, s | 99th percentile, s | Failed |\n" + "| --- " * 5 + "|"
    )
    for (framework, caller), waits_s in rows.items():
        slow_s = sorted(waits_s or [0.0])[int(0.99 * len(waits_s))]
        cells = f"{fmean(waits_s or [0.0]):.3f} | {slow_s:.2f} | {len(calls) - len(waits_s)}"
        print(f"| {framework} | {caller} | {cells} |")


# -- processor time ---------------------------------------------------------------------------


def one_round(server: Server, send: Send, callers: int, requests: int) -> tuple[float, float]:
    """Return the server's processor time for so many requests, and their duration."""
    rng = random.Random(0)
    texts = [" ".join(rng.choices(WORDS.split(), k=rng.randint(4, 10))) for _ in range(requests)]
    before_s = server.processor_s()
    began_s = time.monotonic()
    with ThreadPoolExecutor(callers) as threads:
        list(threads.map(send, ({"text": each} for each in texts)))
    return server.processor_s() - before_s, time.monotonic() - began_s


def cpu_rounds(kind: str, options: argparse.Namespace) -> Iterator[tuple[int, str, float, float]]:
    """Start the servers; yield the callers, the way and the result of each `one_round`."""
    with Servers() as servers:
        mosec = servers.start("mosec", kind)
        ours = servers.start("libevrpc", kind)
        ways = {
            "mosec, HTTP": (mosec, servers.enter_context(http_client(mosec))),
            "libevrpc, HTTP": (ours, servers.enter_context(http_client(ours))),
            "libevrpc, PRPC": (ours, servers.enter_context(own_client(ours))),
        }
        for callers in options.callers:
            for server, send in ways.values():
                one_round(server, send, callers, callers)  # opens the connections
            for number in range(options.rounds):
                for name in list(ways)[:: -1 if number % 2 else 1]:
                    requests = max(REQUESTS_MIN, 2 * callers)
                    cpu_s, took_s = one_round(*ways[name], callers, requests)
                    yield callers, name, cpu_s / requests, took_s / requests


def measure_cpu(options: argparse.Namespace) -> None:
    print("\n| Handler | Callers | Server and protocol | CPU, ms | Of mosec's | Requests/s |")
    print("| --- " * 6 + "|")
    for kind in ("Single", "Batched"):
        rounds: dict[tuple[int, str], list[list[float]]] = {}
        for _ in range(options.starts):
            for callers, name, *times_s in cpu_rounds(kind, options):
                rounds.setdefault((callers, name), []).append(times_s)
        means = {key: list(map(fmean, zip(*each, strict=True))) for key, each in rounds.items()}
        for (callers, name), (cpu_s, took_s) in means.items():
            ratio = cpu_s / means[callers, "mosec, HTTP"][0]
            cells = f"{cpu_s * 1000.0:.2f} | {ratio:.2f} | {1.0 / took_s:.0f}"
            print(f"| {kind.lower()} | {callers} | {name} | {cells} |", flush=True)


def main() -> None:
    def numbers(text: str) -> list[int]:
        return [int(each) for each in text.split(",")]

    parts = {"waits": measure_waits, "cpu": measure_cpu}
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("part", nargs="?", choices=parts)
    parser.add_argument("--seconds", type=float, default=180.0, help="of the waits")
    parser.add_argument("--seed", type=int, default=1, help="of the waits")
    parser.add_argument("--peers", default="mosec,libevrpc,uvicorn", help="of the waits")
    parser.add_argument("--callers", type=numbers, default=[1, 8, 64], help="of cpu, with commas")
    parser.add_argument("--starts", type=int, default=4, help="of cpu: of each server")
    parser.add_argument("--rounds", type=int, default=4, help="of cpu: after each start")
    options = parser.parse_args()
    for name in [options.part] if options.part else parts:
        parts[name](options)


if __name__ == "__main__":
    main()
