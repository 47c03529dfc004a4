"""Keep calls in flight from Python, for the peers that the C load generator does not speak to.

python tools/bench/clients.py NAME HOST:PORT CONNECTIONS DEPTH SECONDS CHARACTERS

Prints one line of JSON, as `load call` does.
"""

import asyncio
import json
import sys
import threading
import time
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parent.parent.parent / "samples" / "echo"))

import echo_pb2

WARM_UP_S = 0.3
TIMEOUT_S = 30.0


class Stopwatch:
    """Collect the latencies of all calls, and count those before and after the measured time."""

    def __init__(self, seconds: float) -> None:
        self._from_s = self._until_s = self._cpu_from_s = 0.0
        self._seconds = seconds
        self._latencies: list[float] = []
        self._total = 0

    def start(self) -> None:
        """Begin the warm-up; every connection has made a call before."""
        self._from_s = time.perf_counter() + WARM_UP_S
        self._until_s = self._from_s + self._seconds
        self._cpu_from_s = time.process_time()

    def note(self, began_s: float) -> bool:
        """Note the end of a call; return False once the measured time is over."""
        ended_s = time.perf_counter()
        self._total += 1
        if self._from_s <= ended_s < self._until_s:
            self._latencies.append(ended_s - began_s)
        return ended_s < self._until_s

    def report(self) -> None:
        """Print the result."""
        cpu_s = time.process_time() - self._cpu_from_s
        latencies = sorted(self._latencies)
        if not latencies:
            sys.exit("no call ended within the measured time")
        result = {
            "calls": len(latencies),
            "total": self._total,
            "errors": 0,  # a failed call ends the program
            "seconds": self._seconds,
            "cpu_s": cpu_s,
            "p50_us": latencies[len(latencies) // 2] * 1e6,
            "p99_us": latencies[len(latencies) * 99 // 100] * 1e6,
        }
        print(json.dumps(result))


def in_threads(calls: Sequence[Callable[[], object]], watch: Stopwatch) -> None:
    """Repeat each call in a thread of its own; a single one in this thread."""

    def repeat(call: Callable[[], object]) -> None:
        going = True
        while going:
            began_s = time.perf_counter()
            call()
            going = watch.note(began_s)

    for call in calls:
        call()
    watch.start()
    if len(calls) == 1:
        repeat(calls[0])
        return
    threads = [threading.Thread(target=repeat, args=(call,)) for call in calls]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()


def with_futures(starts: Sequence[Callable[[], Any]], watch: Stopwatch) -> None:
    """Repeat each call from the callback of its future."""
    left = len(starts)
    lock, done = threading.Lock(), threading.Event()

    def begin(start: Callable[[], Any]) -> None:
        began_s = time.perf_counter()

        def ended(future: Any) -> None:
            nonlocal left
            future.result()
            if watch.note(began_s):
                begin(start)
                return
            with lock:
                left -= 1
                if not left:
                    done.set()

        start().add_done_callback(ended)

    for start in starts:
        start().result()
    watch.start()
    for start in starts:
        begin(start)
    if not done.wait(TIMEOUT_S + 60.0):
        sys.exit("calls did not end")


async def in_tasks(calls: Sequence[Callable[[], Awaitable[object]]], watch: Stopwatch) -> None:
    """Repeat each call in a task of its own."""

    async def repeat(call: Callable[[], Awaitable[object]]) -> None:
        going = True
        while going:
            began_s = time.perf_counter()
            await call()
            going = watch.note(began_s)

    for call in calls:
        await call()
    watch.start()
    await asyncio.gather(*(repeat(call) for call in calls))


def load_libevrpc(target: str, connections: int, depth: int, text: str, watch: Stopwatch) -> None:
    """Call with libevrpc: a client, and so a connection, for each of `connections`."""
    from libevrpc import RpcClient

    service = echo_pb2.DESCRIPTOR.services_by_name["EchoService"]
    clients = [RpcClient(target, timeout_s=TIMEOUT_S) for _ in range(connections)]
    request = echo_pb2.EchoRequest(request=text)
    methods = [client.stub(service).Echo for client in clients]
    if connections == depth == 1:
        in_threads([partial(methods[0], request)], watch)
    else:
        with_futures([partial(each.future, request) for each in methods] * depth, watch)
    for client in clients:
        client.close()


def grpc_options() -> list[tuple[str, int]]:
    """Return options that give each channel its own connection, and let 1 MiB pass."""
    return [("grpc.use_local_subchannel_pool", 1), ("grpc.max_receive_message_length", -1)]


def load_grpcio(target: str, connections: int, depth: int, text: str, watch: Stopwatch) -> None:
    """Call with grpcio's blocking API for a lone call, else with its futures."""
    import grpc

    request = echo_pb2.EchoRequest(request=text)
    methods = [
        grpc.insecure_channel(target, options=grpc_options()).unary_unary(
            "/echo.EchoService/Echo",
            request_serializer=echo_pb2.EchoRequest.SerializeToString,
            response_deserializer=echo_pb2.EchoResponse.FromString,
        )
        for _ in range(connections)
    ]
    if connections == depth == 1:
        in_threads([partial(methods[0], request, timeout=TIMEOUT_S)], watch)
    else:
        futures = [partial(each.future, request, timeout=TIMEOUT_S) for each in methods]
        with_futures(futures * depth, watch)


def load_grpc_aio(target: str, connections: int, depth: int, text: str, watch: Stopwatch) -> None:
    """Call with grpcio's asyncio API."""
    import grpc

    async def load() -> None:
        request = echo_pb2.EchoRequest(request=text)
        methods = [
            grpc.aio.insecure_channel(target, options=grpc_options()).unary_unary(
                "/echo.EchoService/Echo",
                request_serializer=echo_pb2.EchoRequest.SerializeToString,
                response_deserializer=echo_pb2.EchoResponse.FromString,
            )
            for _ in range(connections)
        ]
        await in_tasks([partial(each, request) for each in methods] * depth, watch)

    asyncio.run(load())


def load_thriftpy2(target: str, connections: int, depth: int, text: str, watch: Stopwatch) -> None:
    """Call with thriftpy2, whose connections carry one call at a time."""
    import thrift_service
    from thriftpy2.rpc import make_client

    if depth > 1:
        sys.exit("thriftpy2 has one call at a time on a connection")
    host, port = target.rsplit(":", 1)
    clients = [
        make_client(
            thrift_service.SERVICE,
            host,
            int(port),
            timeout=round(TIMEOUT_S * 1000),
            proto_factory=thrift_service.PROTOCOL,
            trans_factory=thrift_service.TRANSPORT,
        )
        for _ in range(connections)
    ]
    in_threads([partial(each.Echo, text) for each in clients], watch)
    for client in clients:
        client.close()


CLIENTS: dict[str, Callable[[str, int, int, str, Stopwatch], None]] = {
    "libevrpc": load_libevrpc,
    "grpcio": load_grpcio,
    "grpc.aio": load_grpc_aio,
    "thriftpy2": load_thriftpy2,
}


def main() -> None:
    """Load one server."""
    name, target, connections, depth, seconds, characters = sys.argv[1:]
    watch = Stopwatch(float(seconds))
    CLIENTS[name](target, int(connections), int(depth), "x" * int(characters), watch)
    watch.report()


if __name__ == "__main__":
    main()
