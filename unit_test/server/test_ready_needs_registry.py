"""With `ready_needs_registry`, a server is ready only after its first registration."""

import os
import queue
import signal
import threading
from contextlib import ExitStack

import grpc
import pytest
from grpc_health.v1.health_pb2 import HealthCheckRequest, HealthCheckResponse
from grpc_health.v1.health_pb2_grpc import HealthStub
from launch.process import HOST, closed_address, free_ports, wait_until

from libevrpc import RpcClient, RpcServer
from libevrpc.cli.main import main
from unit_test.cli.test_serve import ANY_PORT, start  # noqa: F401 - `start` is a fixture
from unit_test.registry.fake_center import FakeCenter
from unit_test.support.pages import get, report
from unit_test.support.rpc import WAIT_S, Foo

pytestmark = pytest.mark.live

READY, WAITING = (200, "ok"), (503, "not registered")


class Center(FakeCenter):
    """Refuses all reports until a test sets `ready`."""

    def __init__(self, stack):
        super().__init__(queue.SimpleQueue())
        self.ready = False
        server = RpcServer(f"{HOST}:0", threads=1, drain_s=0.0)
        server.add_service(self, self.DESCRIPTOR)
        self.target = f"center://{stack.enter_context(server).address}"

    def await_requests(self):
        """Wait until a server has read an answer that was made after this call."""
        while not self.requests.empty():
            self.requests.get()
        # The first may have been answered earlier, and an update adds one out of turn.
        return [self.requests.get(timeout=WAIT_S)[1] for _ in range(4)][-1]


@pytest.fixture
def stack():
    with ExitStack() as made:
        yield made


@pytest.fixture
def center(stack):
    return Center(stack)


@pytest.fixture
def probes():
    return f"{HOST}:{free_ports(1, HOST)[0]}"


@pytest.fixture
def serve(stack, probes):
    def serve(registry, **given):
        given = {"ready_needs_registry": True, "report_s": 0.1, "probe_listen": probes} | given
        server = RpcServer(f"{HOST}:0", registry=registry, drain_s=0.0, **given)
        server.add_object(Foo())
        return stack.enter_context(server)

    return serve


def readiness(address):
    return get(address, "/health/ready")


def call(server):
    with RpcClient(server.address, timeout_s=WAIT_S) as client:
        assert client.call("Foo.Sum", 1, 2) == 3


@pytest.mark.slow
def test_every_probe_waits_for_the_registration_and_ignores_a_later_outage(center, serve, probes):
    server = serve(center.target)
    with grpc.insecure_channel(server.address, [("grpc.enable_http_proxy", 0)]) as channel:
        watch = HealthStub(channel).Watch(HealthCheckRequest(), timeout=WAIT_S)
        center.await_requests()
        call(server)  # Callers that know its address are served, and do not make it ready.
        assert readiness(server.address) == readiness(probes) == WAITING
        assert get(probes, "/health/live") == READY
        assert "REGISTERING" in get(server.address, "/status")[1]
        assert next(watch).status == HealthCheckResponse.NOT_SERVING
        center.ready = True
        assert next(watch).status == HealthCheckResponse.SERVING
        watch.cancel()
    center.ready = False
    center.await_requests()
    assert readiness(server.address) == readiness(probes) == READY


def test_with_the_setting_off_an_unregistered_server_is_ready(center, serve):
    assert readiness(serve(center.target, ready_needs_registry=False).address) == READY


@pytest.mark.parametrize("proof", ["map", "call"])
def test_an_accepted_report_is_not_enough(center, serve, proof):
    center.ready, center.in_map = True, False
    server = serve(center.target)
    center.await_requests()
    assert main(["health", server.address]) == 1  # Such a question does not count as a call.
    assert readiness(server.address) == WAITING
    if proof == "map":
        center.in_map = True
    else:
        call(server)
    wait_until(lambda: readiness(server.address) == READY)


@pytest.mark.slow
@pytest.mark.parametrize("way", ["ready_check", "set_ready"])
def test_only_the_registration_of_a_ready_server_counts(center, stack, way):
    """Centers also list a server that is not ready, but without its services."""
    loaded = threading.Event()
    center.ready = True
    given = {"ready_check": loaded.is_set, "ready_check_s": 0.01} if way == "ready_check" else {}
    server = RpcServer(
        f"{HOST}:0", registry=center.target, ready_needs_registry=True, report_s=0.1, **given
    )
    server.add_object(Foo())
    server.set_ready(way == "ready_check")
    stack.enter_context(server)
    assert not center.await_requests().services
    assert readiness(server.address) == (503, "not ready")
    center.outdated = True  # The leader has yet to publish the services.
    loaded.set()
    server.set_ready(True)
    wait_until(lambda: center.await_requests().services)
    center.await_requests()
    assert readiness(server.address) == WAITING
    center.outdated = False
    wait_until(lambda: readiness(server.address) == READY)
    server.set_ready(False)
    assert readiness(server.address) == (503, "not ready")


def test_each_registry_must_confirm(center, stack, serve):
    other = Center(stack)
    center.ready = True
    server = serve([center.target, other.target])
    center.await_requests()
    call(server)
    assert readiness(server.address) == WAITING
    other.ready = True
    wait_until(lambda: readiness(server.address) == READY)


@pytest.mark.slow
@pytest.mark.parametrize("target", ["etcd://{}", "consul://{}", "zk://{}", "http://{}/registry"])
def test_another_registry_that_is_down_confirms_nothing(serve, caplog, target):
    server = serve(target.format(closed_address(1)))
    wait_until(lambda: "not announced" in caplog.text)
    call(server)
    assert readiness(server.address) == WAITING


def test_a_server_without_a_registry_is_ready():
    with RpcServer("127.0.0.1:0", drain_s=0) as server:
        assert readiness(server.address) == READY


@pytest.mark.slow
@pytest.mark.parametrize("method", ["fork", "spawn"])
def test_children_that_are_replaced_during_an_outage_are_ready(center, start, probes, method):  # noqa: F811
    flags = "--registry", center.target, "--ready-needs-registry", "--probe-listen", probes
    program = start("app:Plain", *ANY_PORT, "--processes", "2", "--start-method", method, *flags)
    program.listening()
    assert readiness(program.address) == readiness(probes) == WAITING
    center.ready = True
    wait_until(lambda: readiness(probes) == READY)
    center.ready = False

    def serving():
        rows = report(program.address, "/status")["processes"]
        return {each["pid"] for each in rows if each["state"] == "SERVING"}

    wait_until(lambda: len(serving()) == 2)
    for pid in (killed := serving()):
        os.kill(pid, signal.SIGKILL)
    wait_until(lambda: program.log.count("starting another") == 2)
    wait_until(lambda: len(serving() - killed) == 2, 60.0)
    assert readiness(program.address) == READY
    wait_until(lambda: readiness(probes) == READY)
