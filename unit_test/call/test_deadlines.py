"""A call ends at its deadline wherever it is, and its handler gets only the time that is left."""

import asyncio

import pytest

from libevrpc import RpcClient, RpcError, StatusCode

pytestmark = pytest.mark.virtual


class Work:
    def __init__(self):
        self.ran = []

    def run(self, span_s, controller):
        self.ran.append(span_s)
        self.cancelled = controller.wait_cancelled(span_s)
        return span_s

    def deadline(self, controller):
        return controller.deadline_s


@pytest.fixture
def work(site):
    site.serve(made := Work())
    return made


@pytest.fixture(params=["blocking", "future", "awaited"])
def call(request, site, work):
    if request.param == "awaited":
        awaited = site.async_client().call
        return lambda *given, **options: asyncio.run(awaited(*given, **options))
    client = site.client()
    if request.param == "future":
        return lambda *given, **options: client.future(*given, **options).result()
    return client.call


def expires():
    return pytest.raises(RpcError, match="DEADLINE_EXCEEDED")


@pytest.mark.slow
@pytest.mark.parametrize("tls", [False, True])
def test_a_call_may_use_all_its_time_and_no_more(world, work, call, tls):
    assert call("Work.run", 2.99, timeout_s=3) == 2.99
    with world.takes(3), expires():
        call("Work.run", 3.01, timeout_s=3)
    world.advance(0.005)
    assert work.cancelled


@pytest.mark.slow
@pytest.mark.parametrize("connected", [False, True])
def test_the_deadline_needs_no_answer_of_the_server(world, site, call, connected):
    if connected:
        call("Work.run", 0)
    world.link(site.served.address).cut()
    with world.takes(0.7), expires():
        call("Work.run", 0, timeout_s=0.7)


@pytest.mark.slow
def test_a_call_that_expires_during_the_dial_is_never_sent(world, site, work, call):
    world.link(site.served.address).delay_s = 0.3
    with expires():
        call("Work.run", 1, timeout_s=0.5)
    call("Work.run", 2)
    assert work.ran == [2]


def test_a_dial_has_a_time_limit_of_its_own(world, site, work):
    world.link(site.served.address).cut()
    client = site.client(connect_timeout_s=2, retries_max=0)
    with world.takes(2), pytest.raises(RpcError, match="UNAVAILABLE.*cannot connect"):
        client.call("Work.run", 0)


@pytest.mark.slow
def test_a_late_reply_is_dropped_and_the_connection_goes_on(world, site, call):
    link = world.link(site.served.address)
    call("Work.run", 0)
    link.delay_s = 0.2
    with world.takes(1.3), expires():
        call("Work.run", 1, timeout_s=1.3)
    assert call("Work.run", 2) == 2
    assert link.connections == 1


def test_the_calls_of_a_connection_expire_each_at_its_own_time(world, site, work):
    client = site.client()
    client.call("Work.run", 0)
    world.link(site.served.address).cut()
    futures = {each: client.future("Work.run", 0, timeout_s=each) for each in (3, 1, 4, 2)}
    for timeout_s in (1, 2, 3, 4):
        with world.takes(1):
            assert futures[timeout_s].exception().code is StatusCode.DEADLINE_EXCEEDED


def test_a_call_that_ends_before_a_worker_takes_it_never_runs(world, site, work, executor):
    client = site.client()
    expired, cancelled, wanted = (
        client.future("Work.run", each, timeout_s=3 * each) for each in (1, 2, 3)
    )
    world.advance(4)
    cancelled.cancel()
    while executor.waiting:
        executor.run()
    assert expired.exception().code is StatusCode.DEADLINE_EXCEEDED
    assert (wanted.result(), work.ran) == (3, [3])


def test_a_nested_call_inherits_what_is_left(world, site, work, rpc_serve, wire):
    class Front:
        def ask(self, controller):
            controller.wait_cancelled(1)
            return site.client().call("Work.deadline")

    deadline_s = world.now_s + 4
    with RpcClient(rpc_serve(Front()).address, wire=wire) as client:
        assert client.call("Front.ask", timeout_s=4) == pytest.approx(deadline_s, abs=0.005)


class Store:
    def __init__(self):
        self.values = []

    async def write(self, value):
        await asyncio.sleep(0.5)
        self.values.append(value)


@pytest.mark.slow
@pytest.mark.parametrize("wire", ["prpc"])
@pytest.mark.parametrize("has_hello", [False, True])
def test_calls_that_expire_on_a_stalled_link_do_not_run(world, site, has_hello):
    served = site.serve(store := Store())
    link, client = world.link(served.address), site.client()
    link.delay_s = 0.05
    if has_hello:
        client.call("Store.write", "first")
    writes = [client.future("Store.write", "late", timeout_s=2) for _ in range(1000)]
    if not has_hello:
        world.advance(0.11)  # the connection is made, and the requests are on their way
    link.cut()
    assert {each.exception().code for each in writes} == {StatusCode.DEADLINE_EXCEEDED}
    link.mend()
    world.advance(5)
    assert "late" not in store.values
    statistics = served.server.statistics()
    assert (statistics.expired, statistics.cancelled) == (1000, 0)


@pytest.mark.parametrize("wire", ["prpc"])
def test_the_nested_stream_of_a_delayed_request_expires_with_its_caller(world, site, rpc_serve):
    class Back:
        async def watch(self):
            yield await asyncio.sleep(5)

    class Front:
        def relay(self):
            try:
                list(nested.stream("Back.watch"))
            except RpcError as error:
                codes.append(error.code)

    codes = []
    link = world.link(site.serve(Front()).address)
    with RpcClient(rpc_serve(Back()).address) as nested:
        client = site.client()
        with pytest.raises(RpcError, match="UNIMPLEMENTED"):  # this call connects
            client.call("Front.missing")
        link.cut()
        call = client.future("Front.relay", timeout_s=2)
        world.advance(0.5)
        link.mend()
        assert call.exception().code is StatusCode.DEADLINE_EXCEEDED
        world.advance(0.1)  # by the server's own clock, the call would have 0.4 s more
        assert codes == [StatusCode.DEADLINE_EXCEEDED]
