"""Hedged calls, outliers, connection age and forks, on real connections."""

import subprocess
import sys
import urllib.request
from contextlib import closing

import pytest
from launch.process import Process, free_ports

from libevrpc import ClientController, RpcClient, StatusCode
from unit_test.support.rpc import WAIT_S, Foo, Raw, wait_until
from unit_test.support.streams import KINDS, Kinds, message

pytestmark = pytest.mark.live


def client_of(servers, **settings):
    target = "list://" + ",".join(each.address for each in servers)
    return RpcClient(target, balancer="round_robin", timeout_s=WAIT_S, **settings)


def test_a_hedged_call_takes_the_first_answer_within_its_cap(rpc_serve):
    slow, fast = servers = rpc_serve(Foo()), rpc_serve(Foo())
    slow.faults.delay(WAIT_S)
    with client_of(servers, hedge_after_s=0.01) as client:
        assert (
            client.call(
                "Foo.add", 1, idempotent=True, controller=(controller := ClientController())
            )
            == 1
        )
        assert controller.peer == fast.address
        wait_until(lambda: not slow.server.statistics().in_flight)
    for idempotent, hedges in ((False, 0), (True, 6)):
        seen = []
        servers = [rpc_serve(Foo(), interceptors=[seen.append], workers=99) for _ in range(2)]
        for each in servers:
            each.faults.delay(WAIT_S)
        with client_of(servers, hedge_after_s=0.01) as client:
            futures = [client.future("Foo.add", idempotent=idempotent) for _ in range(55)]
            wait_until(lambda: len(seen) >= 55 + hedges)  # noqa: B023
            with pytest.raises(TimeoutError):
                futures[0].result(0.1)
            assert len(seen) == 55 + hedges
            assert all(each.cancel() for each in futures)


def test_a_server_whose_handlers_fail_is_ejected_and_returns(rpc_serve):
    bad, *_ = servers = [rpc_serve(Foo(), concurrency_max="auto") for _ in range(3)]
    bad.faults.refuse(code=StatusCode.INTERNAL)
    with client_of(servers) as client:

        def failures():
            return sum(bool(client.future("Foo.add").exception()) for _ in range(30))

        assert failures()
        wait_until(lambda: not failures())
        bad.faults.clear()
        wait_until(lambda: not failures() and bad.server.statistics().calls > 50)


def test_old_connections_are_replaced_without_a_failed_call(rpc_serve):
    served = rpc_serve(Kinds(), connection_age_max_s=0.1)
    stub = served.client.stub(KINDS)
    with stub.Both() as call, closing(Raw(served.address)) as other:
        wait_until(lambda: stub.One(message()) and served.server.statistics().accepted > 5)
        call.send(message(b"still open"))
        assert next(call).value == b"still open"
        assert other.closed()


PROGRAM = """
import asyncio, multiprocessing, os
from libevrpc import RpcClient, aio
from libevrpc.interceptors import log_call
settings = {"interceptors": [log_call], "timeout_s": 30}
clients = [kind(os.environ["TARGET"], **settings) for kind in (RpcClient, aio.RpcClient)]

def calls(own, other):
    assert own.call("Foo.add", 1) + asyncio.run(other.call("Foo.add", 2)) == 3

def app(environ, start):
    calls(*clients)
    start("200 OK", [])
    return [b"ok"]

calls(*clients)
if __name__ == "__main__":
    for way in ("fork", "spawn", "forkserver"):
        child = multiprocessing.get_context(way).Process(target=calls, args=clients)
        child.start()
        calls(*clients)
        child.join()
        assert child.exitcode == 0
"""


@pytest.mark.slow
def test_parents_and_children_call_on(rpc_serve, tmp_path, monkeypatch):
    monkeypatch.setenv("TARGET", rpc_serve(Foo()).address)
    (tmp_path / "program.py").write_text(PROGRAM)
    subprocess.check_call([sys.executable, tmp_path / "program.py"])
    address = f"127.0.0.1:{free_ports(1)[0]}"
    words = [
        "-m",
        "gunicorn",
        "--preload",
        "-w2",
        "-b",
        address,
        "--chdir",
        str(tmp_path),
        "program:app",
    ]
    gunicorn = Process([sys.executable, *words], tmp_path / "log", {"HOME": str(tmp_path)}).start()
    try:
        wait_until(lambda: gunicorn.log_tail().count("Booting worker") == 2, 60)
        for _ in range(10):
            with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(
                f"http://{address}"
            ) as reply:
                assert reply.read() == b"ok"
    finally:
        gunicorn.end()
