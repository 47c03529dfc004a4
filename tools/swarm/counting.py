"""Play a seed that has drawn counters: add to them in each protocol while their keys move."""

import asyncio
import itertools
import json
import os
import ssl
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPConnection
from typing import get_args

from google.protobuf.api_pb2 import Mixin
from launch.process import Process

from libevrpc import RpcClient, RpcError, StatusCode
from swarm.counters import TALLY, Add, Counter, access_store
from swarm.drawing import LONG_S, Dice, Method, Protocol, Service
from swarm.faults import Faults
from swarm.history import WRITE_THROUGH, Called, Used
from swarm.nodes import Node
from swarm.probes import Counts, Probe, expect_none
from swarm.stage import CENTER_PORT, EXPIRY_S, IDENTITIES, TLS_NAME, stage

THREADS = 8
KEYS: dict[Service, list[str]] = {
    service: [f"{kind}-{service}-{n}" for kind in ("saved", WRITE_THROUGH) for n in range(8)]
    for service in get_args(Service)
}
METHODS: tuple[Method, ...] = ("thread", "task", "down", "task_down")
LAST_FENCE = 2**63 - 1


class Adder:
    """Makes the calls of one caller, in one protocol. One thread at a time."""

    def __init__(self, number: int, protocol: Protocol) -> None:
        setup = stage().setup
        self._dice = Dice(f"{setup.seed}/{number}")
        self._identity = IDENTITIES[number % len(IDENTITIES)]
        self._names = (f"{self._identity}{number}-{count}" for count in itertools.count())
        self._protocol = protocol
        settings = stage().balancing_settings if protocol == "prpc" else stage().direct_settings
        self._settings = settings(self._identity)
        self._settings["wire"] = "prpc" if protocol == "http" else protocol
        # A list knows nothing of the owners, so about half of its calls reach the wrong server.
        self._addresses = [f"{stage().host}:{stage().ports(node)[0]}" for node in stage().nodes]
        targets = ["list://" + ",".join(self._addresses)]
        if setup.counters == "centers":
            targets.append(f"center://{stage().host}:{CENTER_PORT}")
        self.clients = [RpcClient(target, **self._settings) for target in targets]

    def add_until(self, over: threading.Event) -> None:
        """Make drawn calls."""
        setup, dice = stage().setup, self._dice
        while not over.wait(dice.uniform(0, 0.04)):
            call = Called(next(self._names), method=dice.choice(METHODS[:2]))
            if self._protocol in ("prpc", "grpc"):
                call.service = dice.choice(setup.services)
                call.style = "oneway" if dice.chance(0.2) else "blocking"
                if (call.service, call.style) == ("typed", "blocking"):
                    call.method = dice.choice(METHODS)
            elif self._protocol == "mprpc":
                call.service = "protobuf"
            if "deadline" in setup.faults and dice.chance(0.15):
                call.timeout_s = dice.uniform(0.001, 0.06)
            call.key = dice.choice(KEYS[call.service])
            self._make(call)

    def is_served(self, service: Service, key: str) -> bool:
        """Add to a key, and return whether that has succeeded."""
        call = Called(next(self._names), "probe", service, key=key)
        self._make(call)
        return call.status == "OK"

    def _make(self, call: Called) -> None:
        call.protocol, call.began_s = self._protocol, time.monotonic()
        try:
            call.answer = self._post(call) if self._protocol == "http" else self._call(call)
        except RpcError as error:
            call.status, call.errno, call.text = error.code.name, error.errno, error.text
        except Exception as error:  # noqa: BLE001 - The checks judge it.
            call.status, call.text = type(error).__name__, str(error)
        call.ended_s = time.monotonic()
        stage().record(call)

    def _call(self, call: Called) -> int:
        client = self._dice.choice(self.clients)
        call.routed = client is not self.clients[0]
        if call.service == "protobuf":
            method = getattr(client.stub(TALLY), call.method)
            start = method.oneway if call.style == "oneway" else method
            reply = start(Mixin(root=call.key, name=call.name), timeout_s=call.timeout_s)
            return 0 if reply is None else int(reply.value)
        add = Add(call.key, call.name)
        if call.style == "oneway":
            client.oneway(f"Counter.{call.method}", add, timeout_s=call.timeout_s)
            return 0
        if self._protocol not in ("prpc", "grpc"):
            return client.call(f"Counter.{call.method}", add, result=int, timeout_s=call.timeout_s)
        reply = getattr(client.proxy(Counter, timeout_s=call.timeout_s), call.method)(add)
        return int(list(reply)[-1] if call.reads_stream else reply)

    def _post(self, call: Called) -> int:
        """Call any server as curl would, with a new connection."""
        headers = {"Content-Type": "application/json"}
        headers["X-Timeout-Ms"] = str(int(call.timeout_s * 1000))
        if stage().setup.tokens:
            token = (stage().folder / f"{self._identity}.token").read_text().split()[-1]
            headers["Authorization"] = f"Bearer {token}"
        connection = HTTPConnection(self._dice.choice(self._addresses), timeout=LONG_S)
        body = json.dumps({"add": {"key": call.key, "name": call.name}})
        try:
            with closing(connection):
                connection.connect()
                if stage().setup.tls:
                    context = ssl.create_default_context(cafile=self._settings["tls_ca_file"])
                    context.load_cert_chain(self._settings["tls_cert_file"])
                    connection.sock = context.wrap_socket(connection.sock, server_hostname=TLS_NAME)
                connection.request("POST", f"/Counter/{call.method}", body, headers)
                reply = json.load(connection.getresponse())
        except OSError as error:
            raise RpcError(StatusCode.UNAVAILABLE, repr(error)) from error
        if isinstance(reply, dict):
            raise RpcError(StatusCode[reply["error"]["code"]], reply["error"]["text"])
        return int(reply)


@contextmanager
def center() -> Iterator[None]:
    """Run a center. It removes silent servers soon only if the seed has harsh faults."""
    folder, host = stage().folder, stage().host
    # Servers learn the listed address, which must not let the first one bypass its relay.
    (folder / "centers").write_text(f"1 {stage().center_host(0)} {CENTER_PORT + 1} {CENTER_PORT}\n")
    expiry_s = EXPIRY_S if stage().setup.is_harsh else LONG_S
    settings = f"expiry_s={expiry_s}\nreport_s=0.25\nslow_start_s=1\nsuspect_percent=100\n"
    (folder / "center.ini").write_text(f"[center]\nclient_bind={host}\n{settings}")
    words = [sys.executable, "-P", "-m", "center", "--id", "1", "--config", f"{folder}/center.ini"]
    words += ["--centers-list", f"{folder}/centers", "--data-dir", f"{folder}/center"]
    process = Process(words, folder / "center.log", {"PYTHONPATH": os.environ["PYTHONPATH"]})
    try:
        process.start().first_line()
        yield
    finally:
        process.kill()


async def count(nodes: list[Node]) -> None:
    """Play the seed on these servers, and record what the store has after their stop."""
    with ExitStack() as stack:
        if stage().setup.counters == "centers":
            stack.enter_context(center())
            nodes[0].center_relay.listen()
        await asyncio.gather(*(node.start() for node in nodes))
        await add_during_faults(nodes)
        # One-way calls may still be on their way to an owner.
        for address in [each for node in nodes for each in node.addresses]:
            await Probe(address).check_no_work()
        await asyncio.gather(*(node.stop() for node in nodes))
    for key in itertools.chain(*KEYS.values()):
        stage().record(Used("stored", key, count=access_store(key, LAST_FENCE) or 0))


async def add_during_faults(nodes: list[Node]) -> None:
    """Let the callers add during the faults, before and after which all keys are served."""
    over = threading.Event()
    protocols = itertools.cycle(stage().setup.protocols)
    adders = [Adder(number, next(protocols)) for number in range(THREADS)]
    threads = [threading.Thread(target=each.add_until, args=[over], daemon=True) for each in adders]
    prober = Adder(THREADS, "prpc")

    def unserved() -> Counts:
        return {key: not prober.is_served(each, key) for each in KEYS for key in KEYS[each]}

    for thread in threads:
        thread.start()
    await expect_none("keys unserved", "the start", lambda: asyncio.to_thread(unserved))
    await Faults(nodes).play()
    over.set()
    for thread in threads:
        await asyncio.to_thread(thread.join)
    await expect_none("keys unserved", "the end", lambda: asyncio.to_thread(unserved))
    for adder in *adders, prober:
        for client in adder.clients:
            await asyncio.to_thread(client.close)
