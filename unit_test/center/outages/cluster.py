"""A cluster that a seed draws, with a real center in virtual time, and the history of its calls."""

import asyncio
import contextlib
import itertools
import logging
import math
import threading
from dataclasses import dataclass, field
from pathlib import Path

import libevrpc
from center import runner
from center.centers_list import parse_centers_list
from center.monitoring.overview import TROUBLE
from center.monitoring.trouble import Trouble
from center.serving.reports import Reports
from center.serving.service import CenterService
from libevrpc import ClientController, RpcClient, RpcError, RpcServer, StatusCode, aio
from libevrpc.clock import monotonic_s
from libevrpc.config.center_settings import CenterSettings
from libevrpc.gen.center_pb2 import ReportResponse, TroubleRequest
from libevrpc.registry.backends.center import call_reports
from libevrpc.server.monitoring import stacks
from libevrpc.server.monitoring.stacks import _place_of
from libevrpc.system import system
from unit_test.support.virtual.waits import wait_for_descriptor

CENTER = "127.0.0.1:8899"
SERVICES = "Carts", "Ledger", "Mailer", "Orders", "Prices", "Stock"
BLOCKER, BYSTANDER, KEYED = ADDED = "Rooms", "Audit", "Visits"
"""The services that only a fault adds."""
CLIENTS = "gateway", "importer", "reports"
STRANGER, UNKNOWN = "stranger", "nobody"
"""An identity that no access rule names, and one whose token no server or center knows."""
ADMIN = "reports"
METHODS = "read", "write"
WORKERS, RENDER_S = 8, 0.6


class SoldOutError(Exception):
    pass


class LoneBus:
    """Stands for ZeroMQ, which cannot wait in virtual time. A single center sends nothing."""

    links = messages = flush = staticmethod(tuple)

    def __init__(self, own_id, address, peers, mailbox, **options):
        self.wait = lambda timeout_s: wait_for_descriptor(mailbox, min(60, max(0.001, timeout_s)))

    def close(self):
        return True


def _place_beside_scheduler(frame):
    """Take the frames of virtual time for those of `threading`, which they replace."""
    place = _place_of(frame)
    return place._replace(
        is_framework=place.is_framework or "virtual" in Path(place.file).parts[-2:]
    )


@dataclass
class Call:
    """A call as its caller has seen it. `status` is empty for a reply or a declared exception."""

    caller: str
    service: str
    method: str
    timeout_s: float
    began_s: float
    ended_s: float = math.inf
    status: str = ""
    server: str = ""


@dataclass
class Service:
    """What all servers of a service do; `calls` has the share of calls that need each callee."""

    name: str
    usual_s: dict
    is_async: bool
    calls: dict
    optional: set
    missing_share: float
    bug_share: float
    servers: list = field(default_factory=list)


class Caller:
    """The client of a program or of a server, which notes each call in the history."""

    def __init__(self, cluster, name, timeout_s, identity=""):
        self.cluster, self.name, self.timeout_s = cluster, name, timeout_s
        self._started_s = monotonic_s()
        token_file = cluster.token_file(identity or name)
        self.client = RpcClient(f"center://{CENTER}", token_file=token_file)
        cluster.stack.enter_context(self.client)

    def start(self, service, method, timeout_s=None):
        keyed = {"user": f"user {len(self.cluster.calls) % 20}"} if service == KEYED else {}
        call = Call(self.name, service, method, timeout_s or self.timeout_s, monotonic_s())
        self.cluster.calls.append(call)
        call_reports.IMPORTED_S = self._started_s  # All programs share this process.

        def note(future):
            error, call.ended_s, call.server = future.exception(), monotonic_s(), controller.peer
            if isinstance(error, RpcError) and "error-type" not in error.details:
                call.status = error.code.name

        controller = ClientController()
        label = f"{service}.{method}"
        future = self.client.future(label, timeout_s=call.timeout_s, controller=controller, **keyed)
        future.add_done_callback(note)
        return future


class Handlers:
    """The handlers of one server. A fault sets `locked`, `raises` or `delay_s`, by method."""

    def __init__(self, cluster, service):
        self._cluster, self._service = cluster, service
        self.caller = Caller(cluster, service.name, cluster.nested_timeout_s)
        self.locked, self.raises, self.delay_s = {}, {}, {}

    async def export(self) -> None:
        await asyncio.sleep(self._cluster.random.uniform(3, 20))

    def render(self) -> None:
        self._cluster.over.wait(RENDER_S)

    def _begin(self, method):
        """Return how long a call works, and the services that it then calls."""
        random, service = self._cluster.random, self._service
        error, share = self.raises.get(method, (ZeroDivisionError, service.bug_share))
        if random.random() < share:
            self._cluster.raised.add((service.name, error.__name__))
            raise RpcError(StatusCode.NOT_FOUND, "gone") if error is RpcError else error
        if random.random() < service.missing_share:
            raise random.choice((SoldOutError(), RpcError(StatusCode.NOT_FOUND, "no such item")))
        work_s = service.usual_s[method] * random.lognormvariate(0, 0.3)
        callees = [name for name, share in service.calls.items() if random.random() < share]
        return work_s + self.delay_s.get(method, 0), callees

    @contextlib.contextmanager
    def _calling(self, callee):
        try:
            yield
        except RpcError as error:
            is_expected = error.code is StatusCode.NOT_FOUND or "error-type" in error.details
            if not (is_expected or callee in self._service.optional):
                raise


@libevrpc.service(errors=[SoldOutError])
class Threaded(Handlers):
    def read(self) -> None:
        self._handle("read")

    def write(self) -> None:
        self._handle("write")

    def _handle(self, method):
        self._wait_for_lock(method)
        work_s, callees = self._begin(method)
        self._cluster.over.wait(work_s)
        for callee in callees:
            with self._calling(callee):
                self.caller.start(callee, method).result()

    def _wait_for_lock(self, method):
        self._cluster.over.wait(min(600, max(0, self.locked.get(method, 0) - monotonic_s())))


@libevrpc.service(errors=[SoldOutError])
class Awaiting(Handlers):
    async def read(self) -> None:
        await self._handle("read")

    async def write(self) -> None:
        await self._handle("write")

    async def _handle(self, method):
        await self._wait_for_lock(method)
        work_s, callees = self._begin(method)
        await asyncio.sleep(work_s)
        for callee in callees:
            with self._calling(callee):
                await asyncio.wrap_future(self.caller.start(callee, method))

    async def _wait_for_lock(self, method):
        await asyncio.sleep(min(600, max(0, self.locked.get(method, 0) - monotonic_s())))


@libevrpc.service(errors=[SoldOutError])
class Blocking(Awaiting):
    """Blocks its loop for `blocks_s` in each call, and then awaits its callee on that loop."""

    blocks_s = 0

    def __init__(self, cluster, service):
        super().__init__(cluster, service)
        self._client = aio.RpcClient(f"center://{CENTER}", token_file=cluster.token_file(BLOCKER))
        cluster.stack.callback(lambda: asyncio.run(self._client.close()))

    async def _handle(self, method):
        self._cluster.over.wait(self.blocks_s)
        [callee] = self._service.calls
        call = Call(BLOCKER, callee, method, self._cluster.nested_timeout_s, monotonic_s())
        self._cluster.calls.append(call)
        with self._calling(callee):
            try:
                await self._client.call(f"{callee}.{method}", timeout_s=call.timeout_s)
            except RpcError as error:
                call.status = error.code.name * ("error-type" not in error.details)
                raise
            finally:
                call.ended_s = monotonic_s()


@libevrpc.service(key="user")
class Saving:
    """Keeps a count for each user. Its saves fail once `fails` is set."""

    fails = False
    locked = delay_s = ()

    def __init__(self, cluster, service):
        self._cluster = cluster
        self._counts = libevrpc.PerKey(lambda key, fence: [0], self._save, save_within_s=1)

    def write(self, user: str) -> None:
        with self._counts.hold(user) as count:
            count[0] += 1

    def _save(self, key, value):
        if self.fails:
            self._cluster.note(self.address, "failed to save")
            raise OSError("the disk is full")


@dataclass
class Traffic:
    """The calls of a plain client, which arrive at random, however long earlier ones take."""

    caller: Caller
    service: str
    rate: float
    methods: tuple = METHODS


class Cluster:
    """See the module.

    Attributes:
        calls, raised, events: the history. An event has a time, an address or client, and a text.
    """

    def __init__(self, world, patch, folder, random):
        self.world, self.folder, self.random = world, folder, random
        self.stack, self.over = contextlib.ExitStack(), threading.Event()
        self.calls, self.raised, self.events = [], set(), []
        self.services, self.traffic, self.handlers, self.service_at = {}, [], {}, {}
        self.nested_timeout_s = random.choice((0.8, 1.5, 5))
        self._silent, self._threads, self._ports = set(), [], itertools.count(9000)
        self._readers = {}
        patch.setenv("XDG_STATE_HOME", str(folder))  # Clients remember the map there.
        # pytest would keep the handlers' tracebacks, and with them their loops' descriptors.
        patch.setattr(logging.getLogger("libevrpc.server.calls.call"), "disabled", True)
        patch.setattr(runner, "Bus", LoneBus)
        patch.setattr(call_reports, "IMPORTED_S", 0)
        patch.setattr(system, "boottime_s", monotonic_s)
        patch.setattr(CenterService.__init__, "__defaults__", (monotonic_s,))
        patch.setattr(stacks, "_place_of", _place_beside_scheduler)
        for name in ("take", "withdraw"):
            patch.setattr(Reports, name, self._unless_silent(getattr(Reports, name)))

    def _unless_silent(self, handle):
        def handle_or_drop(reports, request, *rest):
            if request.address in self._silent:
                return ReportResponse(centers=[CENTER], places=[CENTER], in_map=True)
            return handle(reports, request, *rest)

        return handle_or_drop

    def start(self):
        random, listed = self.random, parse_centers_list("1 127.0.0.1 8898 8899\n", "centers_list")
        settings = CenterSettings(token_file=self.token_file(CLIENTS[0], knows_all=True))
        self.center = runner.Runner(1, listed, settings, self.folder / "center", new_cluster=True)
        self.center.start()
        self.stack.callback(self.center.stop)
        self._draw_services()
        for service in self.services.values():
            for _ in range(random.randint(1, 3)):
                self.serve(service)
        self.world.advance(3)
        entries = [next(iter(self.services)), *random.choices(list(self.services), k=2)]
        for name, service in zip(CLIENTS[: random.randint(1, 3)], entries, strict=False):
            self.send(
                self.new_client(name, random.choice((1, 2, 3))), service, random.uniform(2, 8)
            )

    def _draw_services(self):
        """Draw a graph without cycles, in which the first service needs all others."""
        random = self.random
        names = random.sample(SERVICES, random.randint(2, 5))
        calls = {name: {} for name in names}
        for at, name in enumerate(names[1:], 1):
            for caller in {random.choice(names[:at]), random.choice(names[:at])}:
                calls[caller][name] = 0
        for name in names:
            self.services[name] = Service(
                name,
                {each: random.choice((0.002, 0.01, 0.03, 0.06)) for each in METHODS},
                is_async=random.random() < 0.4,
                calls={each: random.choice((1, 1, 0.5)) for each in calls[name]},
                optional={each for each in calls[name] if random.random() < 0.15},
                missing_share=random.choice((0, 0, 0.05, 0.3)),
                bug_share=random.choice((0, 0, 0.001)),
            )

    def close(self):
        self.over.set()
        for thread in self._threads:
            thread.join()
        for address in self._silent:
            self.world.link(address).mend()
        self.stack.close()

    def token_file(self, name, knows_all=False):
        names = dict.fromkeys([name, *(*SERVICES, *ADDED, *CLIENTS, STRANGER) * knows_all])
        path = self.folder / f"{name}.{len(names)}"
        path.touch(0o600)
        path.write_text("".join(f"# name: {each}\n{each * 8}\n" for each in names))
        return str(path)

    def note(self, who, what):
        self.events.append((monotonic_s(), who, what))

    def spawn(self, work):
        self._threads.append(threading.Thread(target=work))
        self._threads[-1].start()

    def new_client(self, name, timeout_s):
        self.note(f"{name} (client)", "started")
        caller = Caller(self, name, timeout_s)
        caller.name = f"{name} (client)"
        return caller

    def send(self, caller, service, rate, methods=METHODS):
        def run():
            while not self.over.wait(self.random.expovariate(traffic.rate)):
                traffic.caller.start(traffic.service, self.random.choice(traffic.methods))

        self.traffic.append(traffic := Traffic(caller, service, rate, methods))
        self.spawn(run)

    def serve(self, service, address="", kind=None, others=()):
        """Start a server, which also has the async services `others`."""
        address = address or f"127.0.0.1:{next(self._ports)}"
        server = RpcServer(
            address,
            threads=1,
            workers=WORKERS,
            registry=f"center://{CENTER}",
            token_file=self.token_file(service.name, knows_all=True),
            allow={each: [*SERVICES, *ADDED, *CLIENTS] for each in (service.name, *others)},
            admins=[ADMIN],
            asyncio_reads=False,
            drain_s=25,
        )
        self.handlers[address] = (kind or (Awaiting if service.is_async else Threaded))(
            self, service
        )
        for name in others:
            server.add_object(Awaiting(self, self.services[name]), name)
        server.add_object(self.handlers[address], service.name)
        self.handlers[address].address = address
        self._silent.discard(address)
        self.service_at[address] = service.name
        service.servers.append(self.stack.enter_context(server))
        self.note(address, "started")
        return server

    def stop(self, server):
        self.services[self.service_at[server.address]].servers.remove(server)
        self.note(server.address, "stopped")
        server.stop()

    def freeze(self, server):
        self.note(server.address, "was lost")
        self._silent.add(server.address)
        self.world.link(server.address).cut()

    def crash(self, server):
        self.freeze(server)
        self.services[self.service_at[server.address]].servers.remove(server)
        self.world.link(server.address).disconnect()
        server.stop(0)
        self.world.link(server.address).disconnect()
        self.world.link(server.address).mend()

    def trouble(self, reader=ADMIN):
        """Return the rows as `libevrpc status` gets them."""
        if reader not in self._readers:
            client = RpcClient(CENTER, token_file=self.token_file(reader))
            self._readers[reader] = self.stack.enter_context(client).stub(TROUBLE)
        rows = self._readers[reader].Trouble(TroubleRequest()).rows
        return [Trouble(e.service, e.server, e.kind, e.text, e.page, tuple(e.facts)) for e in rows]
