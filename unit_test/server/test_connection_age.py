"""`connection_age_max_s` closes no connection on which a request could be on its way."""

import http.client
import threading
from contextlib import closing

import pytest

from libevrpc import RpcClient
from unit_test.call.test_brpc_streams import NAMES
from unit_test.call.test_streams import frame
from unit_test.support.rpc import ECHO, WAIT_S, Raw, echo_pb2, wait_until

pytestmark = pytest.mark.virtual


class Foo:
    def same(self, number: int) -> int:
        return number


@pytest.fixture
def served(rpc_serve):
    echo = {"Echo": lambda _: echo_pb2.EchoResponse()}, ECHO
    return rpc_serve(Foo(), echo, connection_age_max_s=2)


def test_a_connection_without_a_request_is_closed(world, served):
    with closing(Raw(served.address)) as silent, world.takes(2, within_s=0.3):
        assert silent.closed()


def test_a_brpc_client_keeps_its_connection(world, served):
    call = frame(b"PRPC", NAMES + "1800 208280808010 5000 5800 6200")
    with closing(Raw(served.address)) as peer:
        peer.send(call)
        world.advance(4)
        peer.send(call)
        assert [peer.reply().error_code for _ in range(2)] == [0, 0]


def test_a_go_client_keeps_its_connection(world, served):
    with closing(Raw(served.address)) as peer:
        peer.send(b'{"MagicNumber":3927900,"CodecType":"application/json"}\n')
        world.advance(4)
        peer.send(b'{"ServiceMethod":"Foo.same","Seq":1,"Error":""}\n7\n')
        with peer.sock.makefile("rb") as lines:
            assert b"7\n" in lines


def test_an_http_client_is_notified_in_its_next_answer(world, served):
    def post():
        peer.request("POST", "/Foo/same", "[1]", {"Content-Type": "application/json"})
        answer = peer.getresponse()
        assert answer.read().strip() == b"1"
        return answer.getheader("Connection")

    with closing(http.client.HTTPConnection(served.address, timeout=WAIT_S)) as peer:
        assert post() != "close"
        world.advance(4)
        assert post() == "close"


def test_our_tinyrpc_client_moves_without_a_retry(world, served):
    with RpcClient(served.address, wire="tinyrpc", retries_max=0) as client:
        for _ in range(20):
            assert client.call("Foo.same", 1) == 1
            world.advance(1)
    assert served.server.statistics().accepted > 4


def test_our_tinyrpc_client_stays_for_its_queued_oneway_calls(world, rpc_serve):
    seen, release = [], threading.Event()

    class Slow:
        def take(self, number: int) -> int:
            release.wait(WAIT_S)
            seen.append(number)
            return number

    served = rpc_serve(Slow(), workers=1, connection_age_max_s=2)
    with RpcClient(served.address, wire="tinyrpc") as client:
        for number in range(3):
            client.oneway("Slow.take", number)
        world.advance(4)
        release.set()
        wait_until(lambda: len(seen) == 3)
