"""A stream's sender is at most one window ahead of its reader, and uses the rate of its link."""

import asyncio
import itertools
import threading
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from unittest import mock

import pytest

import libevrpc.grpc
from libevrpc import RpcClient, RpcError, service
from libevrpc.protocols.windows import ServerBudget
from libevrpc.server import parts
from unit_test.support.streams import BLOCK, KINDS, AsyncKinds, Kinds, message

pytestmark = pytest.mark.virtual

WINDOW_BLOCKS = {"prpc": 16, "grpc": 4}
UNSENT_BLOCKS = 4
MIB = 2**20


@pytest.fixture(params=[Kinds, AsyncKinds])
def handler(request, site):
    site.serve(made := request.param())
    return made


def read(call, count):
    assert len(list(itertools.islice(call, count))) == count


@pytest.mark.slow
def test_a_handler_waits_for_its_reader_while_other_calls_go_on(world, site, handler, wire):
    stub = site.client().stub(KINDS)
    with stub.Down(message()) as call:
        for consumed in range(40):
            world.advance(0.1)
            ahead = handler.sent // len(BLOCK) - consumed
            assert WINDOW_BLOCKS[wire] / 2 <= ahead <= WINDOW_BLOCKS[wire] + UNSENT_BLOCKS + 2
            with world.takes(0):
                assert stub.One(message(b"beside")).value == b"beside"
                read(call, 1)


@pytest.mark.slow
def test_a_client_waits_for_a_handler_that_does_not_read(world, site, wire):
    def blocks():
        for _ in range(50):
            sent_s.append(world.now_s)
            yield message(BLOCK)

    class Late(Kinds):
        def up(self, requests, controller):
            controller.wait_cancelled(5)
            return super().up(requests)

    sent_s = []
    site.serve(Late())
    with world.takes(5):
        assert int(site.client().stub(KINDS).Up(blocks()).value) == 50 * len(BLOCK)
    early = sum(each < world.now_s - 1 for each in sent_s)
    assert WINDOW_BLOCKS[wire] <= early <= 2 * WINDOW_BLOCKS[wire] + 1


@pytest.mark.slow
@pytest.mark.parametrize("tls", [False, True])
def test_streams_fill_a_slow_link_in_both_directions(world, site, handler, tls):
    link = world.link(site.served.address)
    link.bytes_per_s = 40 * len(BLOCK)
    link.delay_s = 0.005
    stub = site.client().stub(KINDS)
    with world.takes(1, within_s=0.06):
        assert int(stub.Up([message(BLOCK)] * 40).value) == 40 * len(BLOCK)
    with stub.Down(message()) as call, world.takes(1, within_s=0.06):
        read(call, 40)


@pytest.mark.slow
def test_a_stream_goes_on_after_a_cut_and_fails_at_a_disconnect(world, site, handler):
    link = world.link(site.served.address)
    call = site.client().stub(KINDS).Down(message())
    read(call, 1)
    link.cut()
    world.advance(15)
    link.mend()
    read(call, 40)
    link.disconnect()
    with world.takes(0):
        with pytest.raises(RpcError, match="UNAVAILABLE"):
            list(call)
        assert handler.ended.get() == "down"


@pytest.mark.slow
def test_streams_sleep_on_a_crowded_connection_and_go_on_once_it_has_room(world, site, handler):
    def send_two(call):
        call.send(message(BLOCK * 4))
        call.send(message(BLOCK * 4))

    link = world.link(site.served.address)
    stub = site.client().stub(KINDS)
    with ExitStack() as stack:
        calls = [stack.enter_context(stub.Both()) for _ in range(12)]
        world.advance(1)
        link.cut()
        pool = stack.enter_context(ThreadPoolExecutor(len(calls)))
        sends = [pool.submit(send_two, call) for call in calls]
        world.advance(1)
        assert world.wakeups_within(5) == {}
        assert sum(each.done() for each in sends) <= 2  # what the kernel takes
        link.mend()
        with world.takes(0):
            assert all(next(call).value == BLOCK * 4 for call in calls * 2)


# -- windows that grow ------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("direction", ["down", "up"])
@pytest.mark.parametrize("blocks", [1, 16], ids=["64KiB", "1MiB"])
def test_a_window_grows_until_the_link_is_the_limit(world, site, direction, blocks):
    class Long(Kinds):
        def down(self, request, controller):
            yield from messages

    messages = [message(BLOCK * blocks)] * (256 // blocks)
    site.serve(Long())
    link = world.link(site.served.address)
    link.bytes_per_s = 16 * MIB
    link.delay_s = 0.1
    stub = site.client().stub(KINDS)
    stub.One(message())
    # The link alone needs 1.2 s. The first windows would need 3.2 s over PRPC, and more over gRPC.
    with world.takes(1.6, within_s=0.4):
        if direction == "up":
            assert int(stub.Up(messages).value) == 16 * MIB
        else:
            assert len(list(stub.Down(message()))) == len(messages)


@pytest.mark.slow
@pytest.mark.parametrize("direction", ["down", "up"])
def test_a_stream_begins_with_the_window_of_an_ended_one(world, site, wire, direction):
    def blocks():
        for _ in range(80):
            sent.append(world.now_s)
            yield message(BLOCK)

    class Late(Kinds):
        def down(self, request, controller):
            yield from blocks()

        def up(self, requests, controller):
            controller.wait_cancelled(pause_s)
            return super().up(requests)

    def count_unread():
        """Return how many messages a sender makes while its reader waits, and then read all."""
        sent.clear()
        until_s = world.now_s + pause_s
        if direction == "up":
            assert int(stub.Up(blocks()).value) == 80 * len(BLOCK)
        else:
            with stub.Down(message()) as call:
                world.advance(pause_s)
                assert len(list(call)) == 80
        return sum(each < until_s for each in sent)

    sent, pause_s = [], 2
    site.serve(Late())
    world.link(site.served.address).delay_s = 0.1
    stub = site.client().stub(KINDS)
    assert count_unread() <= WINDOW_BLOCKS[wire] + UNSENT_BLOCKS + 2
    assert 62 <= count_unread() <= 64 + UNSENT_BLOCKS + 2


@pytest.mark.slow
def test_a_download_uses_the_window_of_an_ended_one_in_its_first_round_trip(world, site):
    class Short(Kinds):
        def down(self, request, controller):
            yield from [message(BLOCK)] * int(request.value)

    site.serve(Short())
    world.link(site.served.address).delay_s = 0.1
    stub = site.client(retries_max=0, stream_buffer_bytes_max=4 * MIB).stub(KINDS)
    for _ in range(2):  # refused and cancelled streams must give their part of the budget back
        assert len(list(stub.Down(message(b"80")))) == 80
        site.served.faults.refuse(times=1)
        with pytest.raises(RpcError):
            list(stub.Down(message(b"1")))
        assert len(list(stub.Down(message(b"80")))) == 80
        stub.Down(message(b"0")).cancel()
    assert len(list(stub.Down(message(b"80")))) == 80
    with world.takes(0.2):
        assert len(list(stub.Down(message(b"48")))) == 48


@pytest.mark.slow
def test_stopped_readers_stay_within_the_budget_of_their_connection(world, site, wire):
    site.serve(handler := AsyncKinds())
    world.link(site.served.address).delay_s = 0.1
    stub = site.client(stream_buffer_bytes_max=MIB).stub(KINDS)
    with ExitStack() as stack:
        for _ in range(4):
            read(stack.enter_context(stub.Down(message())), 48)
        world.advance(5)
        ahead = handler.sent // len(BLOCK) - 4 * 48
        first = 4 * (WINDOW_BLOCKS[wire] + (UNSENT_BLOCKS + 1 if wire == "grpc" else 1))
        assert first + 8 < ahead <= first + 32 + 4
        with world.takes(0.2):
            stub.One(message())


@pytest.mark.slow
def test_the_connections_of_a_server_share_a_budget_and_give_it_back(world, site):
    class Stopping(AsyncKinds):
        async def up(self, requests):
            for _ in range(48):
                await anext(requests)
            await asyncio.Event().wait()

    budget = ServerBudget(2 * MIB)
    with mock.patch.object(parts, "ServerBudget", return_value=budget):
        site.serve(Stopping())
    link = world.link(site.served.address)
    link.delay_s = 0.1
    calls = [
        site.client().stub(KINDS).Up.future(itertools.repeat(message(BLOCK))) for _ in range(3)
    ]
    world.advance(10)
    assert 0 < budget.free_bytes < MIB / 4
    calls[0].cancel()
    world.advance(1)
    assert budget.free_bytes > MIB / 4
    link.disconnect()
    world.advance(1)
    assert budget.free_bytes == 2 * MIB


@pytest.mark.slow
def test_stopped_uploads_leave_room_for_calls(world, site):
    class Deaf(AsyncKinds):
        async def up(self, requests):
            await asyncio.Event().wait()

    site.serve(Deaf())
    stub = site.client(unsent_bytes_max=MIB, body_bytes_max=MIB).stub(KINDS)
    uploads = [stub.Up.future(itertools.repeat(message(BLOCK))) for _ in range(8)]
    world.advance(1)
    with world.takes(0):
        assert stub.One.future(message(BLOCK * 8)).result().value == BLOCK * 8
    assert all(each.cancel() for each in uploads)


# -- round trips ------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("tls", [False, True])
def test_calls_on_a_used_connection_take_one_round_trip(world, site, handler, tls):
    world.link(site.served.address).delay_s = 0.25
    stub = site.client().stub(KINDS)
    stub.One(message(BLOCK * 24))
    with world.takes(0.5):
        assert stub.One(message(BLOCK * 32)).value == BLOCK * 32
    with world.takes(0.5):
        assert stub.Up([message(b"x")] * 3).value == b"3"
    with world.takes(0.5):
        assert [each.value for each in stub.Both([message(b"x")])] == [b"x"]


@pytest.mark.slow
def test_a_list_starts_at_once_through_proxies_and_asyncio(world, site):
    @service
    class Sums:
        def total(self, numbers: Iterable[int]) -> int:
            return sum(numbers)

    site.serve(Sums(), Kinds())
    world.link(site.served.address).delay_s = 0.25
    proxy = site.client().proxy(Sums)
    proxy.total([])
    with world.takes(0.5):
        assert proxy.total([1, 2]) == 3

    async def main():
        client = site.async_client()
        await client.proxy(Sums).total([])
        with world.takes(1.5):
            assert await client.proxy(Sums).total((1, 2)) == 3
            assert (await client.stub(KINDS).Up([message(b"x")])).value == b"1"
            assert [each.value async for each in client.stub(KINDS).Both([message(b"x")])] == [b"x"]

    asyncio.run(main())


@pytest.mark.slow
def test_a_channel_of_grpcio_s_interface_sends_any_iterator_at_once(world, site, handler, wire):
    world.link(site.served.address).delay_s = 0.25
    with libevrpc.grpc.insecure_channel(site.served.address, wire=wire) as channel:
        up = channel.stream_unary(f"/{KINDS.full_name}/Up")
        up(iter([]))
        with world.takes(0.5):
            up(iter([b"", b""]))


@pytest.mark.parametrize("wire", ["prpc"])
@pytest.mark.parametrize(("eager", "round_trips"), [(False, 2), (True, 1)])
def test_send_waits_for_the_acceptance_unless_it_is_eager(world, site, handler, eager, round_trips):
    world.link(site.served.address).delay_s = 0.25
    stub = site.client(eager_requests=eager).stub(KINDS)
    stub.One(message())
    with world.takes(0.5 * round_trips), stub.Both() as call:
        call.send(message(b"a"))
        assert next(call).value == b"a"


@pytest.mark.parametrize("wire", ["prpc"])
@pytest.mark.parametrize("eager", [False, True])
def test_the_first_send_raises_the_refusal_of_its_call_unless_it_is_eager(
    world, site, handler, eager
):
    world.link(site.served.address).delay_s = 0.25
    stub = site.client(retries_max=0, eager_requests=eager).stub(KINDS)
    stub.One(message())
    site.served.faults.refuse(times=1)
    with stub.Both() as call:
        if eager:
            call.send(message(b"a"))
        with pytest.raises(RpcError, match="RESOURCE_EXHAUSTED|UNAVAILABLE"):
            list(call) if eager else call.send(message(b"a"))


@pytest.mark.slow
@pytest.mark.parametrize("wire", ["prpc"])
@pytest.mark.parametrize(("eager", "left"), [(False, 9), (True, 0)])
def test_a_refusal_takes_one_item_of_an_iterator_unless_eager(world, site, handler, eager, left):
    world.link(site.served.address).delay_s = 0.25
    stub = site.client(retries_max=0, eager_requests=eager).stub(KINDS)
    stub.One(message())
    site.served.faults.refuse(times=1)
    requests = iter([message()] * 10)
    with pytest.raises(RpcError):
        stub.Up(requests)
    assert len(list(requests)) == left


@pytest.mark.parametrize("wire", ["prpc"])
@pytest.mark.parametrize("refusal", ["limit", "stop"])
def test_early_messages_reach_the_server_that_accepts_their_stream(world, rpc_serve, wire, refusal):
    first, second = rpc_serve(Kinds(), drain_s=5), rpc_serve(Kinds())
    target = f"list://{first.address},{second.address}"
    with RpcClient(target, balancer="round_robin") as client:
        stub = client.stub(KINDS)
        for served in (first, second):
            stub.One(message())
            world.link(served.address).delay_s = 0.1
        if refusal == "limit":
            first.faults.refuse(times=1)
        else:
            threading.Timer(0.05, first.server.stop).start()
        began_s = world.now_s
        uploads = [stub.Up.future([message(b"ab"), message(BLOCK * 5)]) for _ in range(2)]
        assert [int(each.result().value) for each in uploads] == [2 + 5 * len(BLOCK)] * 2
        assert 0.4 <= world.now_s - began_s < 0.6  # one of them was refused
