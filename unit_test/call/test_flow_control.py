"""A stream's sender is at most one window ahead of its reader, and uses the rate of its link."""

import itertools
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from libevrpc import RpcError
from unit_test.support.streams import BLOCK, KINDS, AsyncKinds, Kinds, message

pytestmark = pytest.mark.virtual

WINDOW_BLOCKS = {"prpc": 16, "grpc": 4}


@pytest.fixture(params=[Kinds, AsyncKinds])
def handler(request, site):
    site.serve(made := request.param())
    return made


def read(call, count):
    assert len(list(itertools.islice(call, count))) == count


def test_a_handler_waits_for_its_reader_while_other_calls_go_on(world, site, handler, wire):
    stub = site.client().stub(KINDS)
    with stub.Down(message()) as call:
        for consumed in (0, 20, 40):
            world.advance(5)
            ahead = handler.sent // len(BLOCK) - consumed
            assert WINDOW_BLOCKS[wire] / 2 <= ahead <= 2 * WINDOW_BLOCKS[wire] + 1
            with world.takes(0):
                assert stub.One(message(b"beside")).value == b"beside"
                read(call, 20)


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


def test_streams_sleep_on_a_crowded_connection_and_go_on_once_it_has_room(world, site, handler):
    link = world.link(site.served.address)
    stub = site.client().stub(KINDS)
    with ExitStack() as stack:
        calls = [stack.enter_context(stub.Both()) for _ in range(12)]
        world.advance(1)
        link.cut()
        pool = stack.enter_context(ThreadPoolExecutor(len(calls)))
        sends = [pool.submit(call.send, message(BLOCK * 3)) for call in calls]
        world.advance(1)
        assert world.wakeups_within(5) == {}
        assert 5 <= sum(each.done() for each in sends) <= 8  # one MiB, and what the kernel takes
        link.mend()
        with world.takes(0):
            assert all(next(call).value == BLOCK * 3 for call in calls)
