"""Drain, weight and share of one server: who may, what is refused, and what is stored."""

import json
import math
import threading

import msgpack
import pytest
from launch.process import free_ports

from libevrpc import ConfigError, RpcClient, RpcError, RpcServer, StatusCode
from libevrpc.gen import internal_pb2
from libevrpc.gen.internal_pb2 import SteerRequest
from unit_test.registry.http.fake_tinyrpc import FakeRegistry
from unit_test.support.pages import get, report
from unit_test.support.rpc import WAIT_S, Foo, wait_until

pytestmark = pytest.mark.live

INTERNAL = internal_pb2.DESCRIPTOR.services_by_name["Internal"]
FILE = "steering-" + "?" * 16
STORED = bytes.fromhex("9401c3cb4004000000000000cb4014000000000000")
"""Format 1: drained, weight 2.5, a share of 5 %."""


def tokens(folder, *names):
    path = folder / f"{'-'.join(names)}.token"
    path.write_text("".join(f"# name: {name}\nthe-long-token-of-{name}\n" for name in names))
    path.chmod(0o600)
    return str(path)


def steer(address, request, **settings):
    with RpcClient(address, timeout_s=WAIT_S, **settings) as client:
        return client.stub(INTERNAL).Steer(request)


def refusal(code, function, *given, **named):
    with pytest.raises(RpcError) as raised:
        function(*given, **named)
    assert raised.value.code is code
    return raised.value.text


DRAIN = SteerRequest(command="drain", force=True)


@pytest.mark.parametrize("request_", [DRAIN, SteerRequest()], ids=["drain", "read"])
def test_without_admins_even_loopback_is_refused(rpc_serve, request_):
    address = rpc_serve(Foo()).address
    assert "set admins" in refusal(StatusCode.PERMISSION_DENIED, steer, address, request_)
    assert get(address, "/health/ready")[0] == 200


def test_only_an_admin_may_steer(rpc_serve, tmp_path, caplog):
    address = rpc_serve(Foo(), admins="ops", token_file=tokens(tmp_path, "app", "ops")).address
    app, ops = tokens(tmp_path, "app"), tokens(tmp_path, "ops")
    refusal(StatusCode.UNAUTHENTICATED, steer, address, DRAIN)
    text = refusal(StatusCode.PERMISSION_DENIED, steer, address, DRAIN, token_file=app)
    assert text == "app is not in this server's setting admins"
    assert not steer(address, SteerRequest(), token_file=ops).drained
    assert steer(address, DRAIN, token_file=ops).drained
    assert "drain by ops at 127.0.0.1:" in caplog.text
    for wrong in (
        SteerRequest(command="halt"),
        *(SteerRequest(command="weight", value=each) for each in (0, -1, 66, math.nan, math.inf)),
        *(SteerRequest(command="share", value=each) for each in (-1, 101, math.nan)),
    ):
        refusal(StatusCode.INVALID_ARGUMENT, steer, address, wrong, token_file=ops)


def test_a_caller_without_an_identity_is_no_admin(rpc_serve):
    address = rpc_serve(Foo(), admins="ops").address
    assert "no identity" in refusal(StatusCode.PERMISSION_DENIED, steer, address, DRAIN)
    assert get(address, "/evrpc.Internal/Steer", json.dumps({"command": "drain"}))[0] >= 400
    assert get(address, "/health/ready")[0] == 200


def test_a_drained_server_is_not_ready_and_answers(rpc_serve):
    served = rpc_serve(Foo())
    assert "no registry" in refusal(StatusCode.FAILED_PRECONDITION, served.server.drain)
    assert served.server.drain(force=True)
    assert get(served.address, "/health/ready") == (503, "drained")
    assert get(served.address, "/health/live")[0] == 200
    assert report(served.address, "/")["state"] == "DRAINING"
    assert served.client.call("Foo.Sum", 1, 2) == 3
    served.server.resume()
    assert get(served.address, "/health/ready")[0] == 200


@pytest.mark.slow
def test_a_drain_waits_for_the_calls_that_run(rpc_serve):
    entered, leave = threading.Event(), threading.Event()

    class Slow:
        def hold(self):
            entered.set()
            return leave.wait(WAIT_S)

    served = rpc_serve(Slow())
    held = served.client.future("Slow.hold", timeout_s=WAIT_S)
    assert entered.wait(WAIT_S)
    assert not served.server.drain(force=True, wait_s=0.2)
    leave.set()
    assert served.server.drain(force=True, wait_s=WAIT_S)
    assert held.result()


def test_a_registry_of_bare_addresses_refuses_the_commands(rpc_serve):
    registry = FakeRegistry()
    try:
        server = rpc_serve(Foo(), registry=registry.target).server
        wait_until(lambda: get(server.address, "/health/ready")[0] == 200)  # It has registered.
        for command in (
            lambda: server.drain(force=True),
            lambda: server.set_weight(2),
            lambda: server.set_share(5),
        ):
            assert "keeps only addresses" in refusal(StatusCode.FAILED_PRECONDITION, command)
        assert get(server.address, "/health/ready")[0] == 200
        server.stop()
    finally:
        registry.close()


@pytest.mark.parametrize("value", [0, 66, math.nan, "many"])
def test_a_wrong_weight_names_the_setting(rpc_serve, value):
    with pytest.raises(ConfigError, match="weight"):
        rpc_serve(Foo()).server.set_weight(value)


@pytest.fixture
def restart(tmp_path):
    """Give a function that starts a server at one address, in place of the last one."""
    servers, listen = [], f"127.0.0.1:{free_ports(1)[0]}"

    def start():
        for each in servers:
            each.stop(0.0)
        servers[:] = [RpcServer(listen, state_dir=str(tmp_path), threads=1)]
        servers[0].start()
        return servers[0]

    yield start
    servers[0].stop(0.0)


def standing(server):
    facts = report(server.address, "/status")
    return facts["state"], facts["weight"], facts["share_percent"]


def test_a_drain_lasts_over_a_restart(restart, caplog):
    restart().drain(force=True)
    assert get(restart().address, "/health/ready") == (503, "drained")
    assert "earlier commands still hold: drained=True" in caplog.text
    restart().resume()
    assert get(restart().address, "/health/ready")[0] == 200


def test_the_stored_format_opens_until_a_reset(restart, tmp_path):
    restart().drain(force=True)
    (path,) = tmp_path.glob(FILE)
    assert path.read_bytes() == msgpack.packb([1, True, None, None])
    path.write_bytes(STORED)
    assert standing(restart()) == ("DRAINING", 2.5, 5)
    restart().resume()
    assert standing(restart()) == ("SERVING", 2.5, 5)
    restart().resume(reset=True)
    assert standing(restart()) == ("SERVING", 1, None)


@pytest.mark.parametrize(
    "record",
    [STORED[:-3], b"\xc1", *map(msgpack.packb, (7, [2, True], [1, "yes"], [1, True, 1e9], []))],
)
def test_an_unreadable_state_is_named_and_not_used(restart, tmp_path, caplog, record):
    restart().drain(force=True)
    next(tmp_path.glob(FILE)).write_bytes(record)
    assert standing(restart()) == ("SERVING", 1, None)
    assert "unreadable" in caplog.text


def test_a_server_at_any_port_stores_nothing(rpc_serve, tmp_path):
    served = rpc_serve(Foo(), state_dir=str(tmp_path))
    served.server.drain(force=True)
    assert get(served.address, "/health/ready")[0] == 503
    assert not list(tmp_path.glob(FILE))
