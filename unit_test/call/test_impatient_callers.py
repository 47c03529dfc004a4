"""Short deadlines of callers do not move the keys of healthy servers; a hanging one loses them."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from libevrpc import RpcClient, RpcError, StatusCode
from unit_test.support.rpc import WAIT_S
from unit_test.support.streams import KINDS, message

pytestmark = [pytest.mark.virtual, pytest.mark.slow]


class Back:
    def __init__(self, number, delays_s):
        self._number, self._delays_s = number, delays_s

    async def who(self):
        await asyncio.sleep(self._delays_s[self._number])
        return self._number

    async def each(self):
        yield await self.who()


class Front:
    def plain(self):
        return self.backs.call("Back.who", key="basket")

    def stream(self):
        return sum(self.backs.stream("Back.each", key="basket"))

    async def coroutine(self):
        return await self.backs.future("Back.who", key="basket")


@pytest.fixture(params=["Front.plain", "Front.stream", "Front.coroutine"])
def chain(request, rpc_serve):
    """Give a function that starts a call through the front, and the delay of each back server."""
    delays_s, front = [0, 0, 0], Front()
    target = "list://" + ",".join(rpc_serve(Back(n, delays_s)).address for n in range(3))
    client = rpc_serve(front).client
    with RpcClient(target, timeout_s=6 * WAIT_S, set_aside_min_s=30) as front.backs:
        yield lambda timeout_s: client.future(request.param, timeout_s=timeout_s), delays_s


def test_a_healthy_server_keeps_its_keys(chain):
    call, delays_s = chain
    delays_s[:] = [0.3] * 3
    [owner] = {call(WAIT_S).result() for _ in range(2)}
    for _ in range(20):
        call(0.02).exception()
    assert call(WAIT_S).result() == owner


def test_a_server_that_hangs_is_set_aside(chain):
    call, delays_s = chain
    [owner] = {call(WAIT_S).result() for _ in range(30)}
    delays_s[owner] = 3600
    assert call(0.2).exception().code is StatusCode.DEADLINE_EXCEEDED
    for _ in range(9):
        call(0.2).exception()
    assert call(WAIT_S).result() != owner


@pytest.mark.parametrize("wire", ["prpc", "grpc"])
@pytest.mark.parametrize("slow", ["source", "server"])
def test_an_upload_counts_only_the_time_that_it_waits_for_the_server(rpc_serve, wire, slow):
    def serve(upload):
        return rpc_serve(({each.name: upload for each in KINDS.methods}, KINDS))

    def back(number):
        def upload(requests, controller):
            if any(each.value for each in list(requests)):
                controller.wait_cancelled(WAIT_S)
            return message(b"%d" % number)

        return serve(upload).address

    def source():
        yield message(b"hang" if slow == "server" else b"")
        if slow == "source":
            over.wait(WAIT_S)

    def fails(_):
        with pytest.raises(RpcError, match="DEADLINE_EXCEEDED"):
            front.Up(source(), timeout_s=1.5)

    over, target = threading.Event(), "list://" + ",".join(map(back, range(3)))
    with RpcClient(target, wire=wire, set_aside_min_s=30) as backs:
        front = serve(lambda requests: backs.stub(KINDS).Up(requests, key="k")).client.stub(KINDS)
        [owner] = {front.Up([message(b"")]).value for _ in range(5)}
        with ThreadPoolExecutor(8) as pool:
            list(pool.map(fails, range(8)))
        moved = front.Up([message(b"")]).value != owner
        over.set()
    assert moved == (slow == "server")


@pytest.mark.parametrize("wire", ["prpc", "grpc"])
def test_a_server_that_hangs_in_a_dialogue_is_set_aside(rpc_serve, wire):
    def back(number):
        def talk(requests, controller):
            for _ in requests:
                if number in hanging:
                    controller.wait_cancelled(WAIT_S)
                yield message(number)

        methods = {each.name: talk if each.server_streaming else len for each in KINDS.methods}
        return rpc_serve((methods, KINDS)).address

    class Dialogue:
        def ask(self):
            with backs.stub(KINDS).Both(key="k") as call:
                call.send(message())
                answer = next(call).value
                call.done_sending()
                return answer, *call

    hanging, target = set(), "list://" + ",".join(map(back, [b"a", b"b", b"c"]))
    with RpcClient(target, wire=wire, set_aside_min_s=30) as backs:
        client = rpc_serve(Dialogue()).client
        hanging.update([client.call("Dialogue.ask")[0] for _ in range(10)])
        assert client.future("Dialogue.ask", timeout_s=0.3).exception()
        for _ in range(9):
            client.future("Dialogue.ask", timeout_s=0.3).exception()
        assert client.call("Dialogue.ask")[0] not in hanging
