"""The application's health, as HTTP, gRPC and `libevrpc health` report it."""

import sys
import threading

import grpc
import pytest
from grpc_health.v1.health_pb2 import HealthCheckRequest, HealthCheckResponse
from grpc_health.v1.health_pb2_grpc import HealthStub

from libevrpc import RpcServer, UsageError
from libevrpc.cli.main import main
from unit_test.support.pages import get
from unit_test.support.rpc import WAIT_S, Foo, wait_until

pytestmark = pytest.mark.live


def is_ready(served):
    return get(served.address, "/health/ready")[0] == 200


def test_every_probe_follows_set_ready(rpc_serve, capsys):
    served = rpc_serve(Foo(), wires=["prpc", "http", "grpc"])
    with grpc.insecure_channel(served.address, [("grpc.enable_http_proxy", 0)]) as channel:
        health = HealthStub(channel)
        watch = health.Watch(HealthCheckRequest(service="Foo"), timeout=WAIT_S)
        assert next(watch).status == HealthCheckResponse.SERVING
        for ready, state in ((False, "NOT_SERVING"), (True, "SERVING")):
            served.server.set_ready(ready)
            assert is_ready(served) is ready
            for found in (health.Check(HealthCheckRequest(), timeout=WAIT_S), next(watch)):
                assert found.status == HealthCheckResponse.ServingStatus.Value(state)
            assert main(["health", served.address]) == (0 if ready else 1)
            assert state in capsys.readouterr().out.split()
            assert served.client.call("Foo.Sum", 1, 2) == 3
        watch.cancel()


@pytest.mark.slow
@pytest.mark.virtual
@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize(
    ("failure", "text"),
    [(lambda: None, "returned None"), (lambda: 1 / 0, "ZeroDivision"), (sys.exit, "SystemExit")],
)
def test_a_check_takes_the_server_out_and_back_in(rpc_serve, caplog, is_async, failure, text):
    def check():
        return outcome()

    async def async_check():
        return outcome()

    outcome = failure
    served = rpc_serve(Foo(), ready_check=async_check if is_async else check, ready_check_s=0.05)
    assert not is_ready(served)
    for outcome in (lambda: True, failure, lambda: True):
        wait_until(lambda passes=outcome is not failure: is_ready(served) is passes)
    assert text in caplog.text
    served.server.set_ready(False)
    assert not is_ready(served)


@pytest.mark.virtual
def test_a_check_that_hangs_has_failed(rpc_serve, caplog):
    free = threading.Event()
    free.set()
    served = rpc_serve(Foo(), ready_check=lambda: free.wait(WAIT_S))
    wait_until(lambda: is_ready(served))
    free.clear()
    wait_until(lambda: "it has run for" in caplog.text and not is_ready(served))
    free.set()
    wait_until(lambda: is_ready(served))


def test_a_check_must_be_a_function():
    with pytest.raises(UsageError, match="ready_check = True"):
        RpcServer("127.0.0.1:0", ready_check=True)
