"""Calls go on despite failing servers, old connections and forks."""

import subprocess
import sys
import urllib.request
from contextlib import closing

import pytest
from launch.process import Process, free_ports

from libevrpc import RpcClient, StatusCode
from unit_test.support.rpc import WAIT_S, Foo, Raw, wait_until
from unit_test.support.streams import KINDS, Kinds, message

pytestmark = pytest.mark.virtual


def client_of(servers, **settings):
    target = "list://" + ",".join(each.address for each in servers)
    return RpcClient(target, balancer="round_robin", timeout_s=WAIT_S, **settings)


@pytest.mark.slow
def test_a_server_whose_handlers_fail_is_ejected_and_returns(world, rpc_serve):
    bad, *_ = servers = [rpc_serve(Foo(), concurrency_max="auto") for _ in range(3)]
    bad.faults.refuse(code=StatusCode.INTERNAL)
    with client_of(servers) as client:

        def failures_within(span_s):
            futures = []
            for _ in range(int(span_s * 50)):
                futures.append(client.future("Foo.add"))
                world.advance(0.02)
            return sum(bool(each.exception()) for each in futures)

        assert failures_within(1) >= 3
        assert failures_within(3) <= 3  # only probes reach it, instead of 50 calls
        bad.faults.clear()
        assert failures_within(6) == 0
        before = bad.server.statistics().calls
        assert failures_within(3) == 0
        assert bad.server.statistics().calls - before == 50


def test_old_connections_are_replaced_without_a_failed_call(world, rpc_serve):
    served = rpc_serve(Kinds(), connection_age_max_s=5)
    stub = served.client.stub(KINDS)
    with stub.Both() as call, closing(Raw(served.address)) as other:
        for _ in range(30):
            stub.One(message())
            world.advance(1)
        assert 6 <= served.server.statistics().accepted <= 9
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


@pytest.mark.live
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
