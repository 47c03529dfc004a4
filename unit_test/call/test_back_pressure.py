"""While replies or requests wait for their link, further calls wait too, and none is lost."""

import asyncio
import contextlib
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from libevrpc import RpcError, StatusCode, inline
from libevrpc.call import binding
from libevrpc.protocols.prpc.client import PrpcClient
from libevrpc.server.calls.limiter import Limiter
from unit_test.support.rpc import Raw, pool_of

pytestmark = pytest.mark.virtual

MIB = 2**20
PART = bytes(MIB // 2)
SMALL_ROOM = {"body_bytes_max": MIB, "unsent_bytes_max": MIB}


class Files:
    def __init__(self):
        self.started = []

    def worker(self, name):
        self.started.append(name)
        return PART

    @inline
    def note(self, name):
        self.started.append(name)

    @inline
    def inline(self, name):
        return self.worker(name)

    async def coroutine(self, name):
        return self.worker(name)

    async def together(self, name):
        await asyncio.sleep(0.1)
        return self.worker(name)

    def size(self, data):
        return len(data)

    def wait(self, controller):
        began_s = time.monotonic()
        controller.wait_cancelled(10)
        self.started.append(time.monotonic() - began_s)

    def short(self, size):
        return bytes(size)

    def echo(self, data):
        return data


@pytest.fixture
def files(site):
    site.serve(made := Files(), workers=1, unsent_pause_bytes=MIB, **SMALL_ROOM)
    return made


@pytest.fixture
def link(world, site, files):
    made = world.link(site.served.address)
    made.bytes_per_s = 2 * MIB
    return made


def connected(site, **settings):
    client = site.client(timeout_s=100, **settings)
    client.call("Files.size", b"")
    return client


@pytest.mark.slow
@pytest.mark.parametrize("tls", [False, True])
@pytest.mark.parametrize("method", ["worker", "inline", "coroutine"])
def test_handlers_wait_for_a_slow_reader_without_a_worker(world, site, files, link, method, tls):
    client, other = connected(site), connected(site)
    with world.takes(3, within_s=0.1):
        futures = [client.future(f"Files.{method}", number) for number in range(12)]
        world.advance(0.1)
        assert 2 <= len(files.started) <= 4
        with world.takes(0.02, within_s=0.02):  # the only worker is free for another connection
            assert other.call("Files.size", b"a") == 1
        assert [each.result() for each in futures] == [PART] * 12
    assert files.started == list(range(12))


@pytest.mark.slow
def test_the_replies_of_handlers_that_have_run_are_delivered(site, link):
    client = connected(site)
    futures = [client.future("Files.together", number) for number in range(12)]
    assert [each.result() for each in futures] == [PART] * 12


def filled(world, site, method, count=8):
    """Return a client whose connection is full of the replies of a method, and their futures."""
    client = connected(site, retries_max=0)
    replies = []
    for _ in range(count):
        replies.append(client.future(f"Files.{method}", "long"))
        world.advance(0.001)
    return client, replies


@pytest.mark.slow
def test_other_methods_go_on_beside_a_burst(world, site, files, link):
    client, replies = filled(world, site, "worker")
    with world.takes(0.2, within_s=0.2):
        assert client.call("Files.size", b"a") == 1
    assert len(files.started) < 8
    assert [each.result() for each in replies] == [PART] * 8


@pytest.mark.slow
@pytest.mark.parametrize("method", ["worker", "coroutine"])
def test_a_waiting_call_holds_no_place_and_is_no_fault(world, site, method):
    limit = {"concurrency_max": f"Files.{method}=2", "unsent_pause_bytes": MIB}
    site.serve(files := Files(), **limit, **SMALL_ROOM)
    world.link(site.served.address).bytes_per_s = MIB / 4
    client, replies = filled(world, site, method, 4)
    for _ in range(3):
        late = client.future(f"Files.{method}", "late", timeout_s=0.3)
        cancelled = client.future(f"Files.{method}", "cancelled")
        world.advance(0.1)
        assert cancelled.cancel()
        assert late.exception().code is StatusCode.DEADLINE_EXCEEDED
    waiting = [client.future(f"Files.{method}", "waits") for _ in range(2)]
    world.advance(0.1)
    other = connected(site, retries_max=0).future(f"Files.{method}", "other")
    world.advance(1)
    assert files.started[-1] == "other"
    outcomes = [each.exception() or each.result() for each in (*replies, other, *waiting)]
    assert outcomes.count(PART) >= 6  # on resuming, each needs a place again
    assert {"late", "cancelled"}.isdisjoint(files.started)
    assert [client.call(f"Files.{method}", "last") for _ in range(3)] == [PART] * 3
    assert sum(each.calls.history.faults for each in pool_of(site.served.server)) == 0


@pytest.mark.slow
def test_the_wait_for_a_reader_is_no_latency_for_a_limiter(world, site, monkeypatch):
    release, latencies_s = Limiter.release, []

    def note_latency(self, admitted_s, now_s, measured, missed):
        latencies_s.extend([now_s - admitted_s] * measured)
        release(self, admitted_s, now_s, measured)

    monkeypatch.setattr(Limiter, "release", note_latency)
    site.serve(Files(), concurrency_max="Files.worker=8", unsent_pause_bytes=MIB, **SMALL_ROOM)
    world.link(site.served.address).bytes_per_s = MIB
    _, replies = filled(world, site, "worker")
    assert [each.result() for each in replies] == [PART] * 8
    assert max(latencies_s) < 0.01


def test_a_waiting_call_is_refused_if_others_have_all_places(world, site):
    class Slow(Files):
        def worker(self, name):
            threading.Event().wait(20 * (name == "slow"))
            return super().worker(name)

    site.serve(Slow(), concurrency_max="Slow.worker=1", unsent_pause_bytes=MIB, **SMALL_ROOM)
    world.link(site.served.address).bytes_per_s = MIB
    client, other = (site.client(timeout_s=100, retries_max=0) for _ in range(2))
    replies = []
    for _ in range(6):
        replies.append(client.future("Slow.worker", "long"))
        world.advance(0.01)
    other.future("Slow.worker", "slow")
    with world.takes(1, within_s=1):
        assert replies[-1].exception().errno == 2004


@pytest.mark.slow
def test_calls_behind_a_waiting_inline_call_keep_their_order(world, site, files, link):
    client, replies = filled(world, site, "inline")
    notes = [client.future("Files.note", number) for number in range(3)]
    world.advance(0.01)
    assert len(files.started) < 8
    assert [each.result() for each in replies + notes] == [PART] * 8 + [None] * 3
    assert files.started == ["long"] * 8 + [0, 1, 2]


@pytest.mark.slow
def test_no_one_way_call_is_lost_behind_waiting_inline_calls(world, site, files, link, wire):
    client, replies = filled(world, site, "inline")
    count = 1500 if wire == "prpc" else 20  # beyond calls_per_connection_max
    for number in range(count):
        client.oneway("Files.note", number)
    assert [each.result() for each in replies] == [PART] * 8
    world.advance(1)
    assert [each for each in files.started if each != "long"] == list(range(count))
    assert (files.started[:8] == ["long"] * 8) == (wire == "prpc")


@pytest.mark.parametrize("wire", ["prpc"])
def test_a_one_way_call_has_its_whole_time_after_the_wait(world, site, files, link, monkeypatch):
    monkeypatch.setattr(PrpcClient, "cancel", lambda *_: None)  # as a client of 0.5.0
    client, replies = filled(world, site, "inline")
    client.oneway("Files.wait", timeout_s=0.2)
    assert [each.result() for each in replies] == [PART] * 8
    world.advance(1)
    assert files.started[-1] == pytest.approx(0.2, abs=0.01)


@pytest.mark.parametrize("wire", ["prpc"])
def test_a_resumed_one_way_call_expires_while_it_waits_for_a_worker(world, site, files, link):
    client, _ = filled(world, site, "inline")
    client.future("Files.wait")  # it has the only worker for 10 s
    client.oneway("Files.worker", "one-way", timeout_s=0.2)
    world.advance(20)
    assert "one-way" not in files.started
    assert site.served.server.statistics().expired == 1


def test_a_one_way_call_adds_no_reply_and_does_not_wait(world, site, files, link):
    client, _ = filled(world, site, "worker")
    client.oneway("Files.worker", "one-way")
    world.advance(0.05)
    assert files.started[-1] == "one-way"
    assert len(files.started) < 8


@pytest.mark.slow
@pytest.mark.parametrize("side", ["server", "client"])
@pytest.mark.parametrize("wire", ["prpc"])
def test_calls_that_wait_for_room_go_on_beside_a_flow_of_short_ones(world, site, files, link, side):
    client = connected(site, retries_max=0, **SMALL_ROOM)
    short = ("Files.short", 20_000) if side == "server" else ("Files.size", bytes(20_000))
    long = ("Files.worker", "long") if side == "server" else ("Files.size", bytes(300_000))
    is_over = False

    def call_again(done=None):
        if not (is_over or (done and done.exception())):
            client.future(*short).add_done_callback(call_again)

    def call_later(number):
        threading.Event().wait(number / 100)
        return client.call(*long, timeout_s=20)

    for _ in range(20):
        call_again()
    with ThreadPoolExecutor(8) as pool, world.takes(4, within_s=3):
        assert all(pool.map(call_later, range(8)))
    is_over = True


@pytest.mark.slow
def test_a_method_with_short_replies_is_not_held_up(world, site, files, link):
    client, replies = filled(world, site, "together")
    world.advance(0.1)
    for _ in range(2):
        with world.takes(0.2, within_s=0.2):
            assert client.call("Files.short", 4000) == bytes(4000)
    assert [each.result() for each in replies] == [PART] * 8


@pytest.mark.slow
def test_the_connections_of_a_server_share_a_limit_on_their_excess(world, site, link, monkeypatch):
    monkeypatch.setattr(binding, "EXCESS_FACTOR", 4)
    clients = [connected(site, retries_max=0) for _ in range(2)]
    for _ in range(2):  # the excess is given back
        futures = [each.future("Files.together", "long") for each in clients for _ in range(9)]
        errors = [each.exception() for each in futures if each.exception()]
        assert 3 <= len(errors) <= 7
        assert {(each.errno, "reply dropped" in each.text) for each in errors} == {(4008, True)}


def test_a_peer_that_has_stopped_reading_loses_its_connection(world, site, files):
    raw = Raw(site.served.address)
    for call_id in range(1, 41):
        raw.call("Files.worker", b"\x91\x00", call_id, content_type=1001, timeout_ms=100_000)
    world.advance(29)
    statistics = site.served.server.statistics
    started = len(files.started)
    assert 0 < statistics().in_flight == 40 - started
    world.advance(10)
    assert (statistics().connections, statistics().in_flight) == (0, 0)
    assert len(files.started) == started
    raw.close()


@pytest.mark.slow
@pytest.mark.parametrize("wire", ["prpc"])
def test_waiting_calls_hold_few_requests(world, site, files, link):
    client = connected(site)
    replies = [client.future("Files.together", "long") for _ in range(16)]
    world.advance(0.2)
    sizes = [client.future("Files.together", PART) for _ in range(8)]
    world.advance(3)
    assert site.served.server.statistics().in_flight == 2  # the first beyond unsent_pause_bytes
    assert [each.result() for each in replies + sizes] == [PART] * 24


@pytest.mark.slow
@pytest.mark.parametrize("wire", ["prpc"])
def test_empty_requests_count_for_that_limit_too(world, site, link):
    link.bytes_per_s = MIB / 8
    filled(world, site, "worker", 300)
    assert 255 <= site.served.server.statistics().in_flight <= 258


@pytest.mark.slow
@pytest.mark.parametrize("wire", ["grpc"])
def test_a_grpc_server_reads_on_while_waiting_calls_hold_their_limit(world, site, files, link):
    client = connected(site)
    replies = [client.future("Files.together", "long") for _ in range(24)]
    world.advance(0.2)
    replies += [client.future("Files.together", PART) for _ in range(2)]
    world.advance(1)
    replies += [client.future("Files.together", PART) for _ in range(2)]
    world.advance(1)
    assert client.call("Files.size", b"x") == 1
    assert site.served.server.statistics().in_flight == 4
    assert [each.result() for each in replies] == [PART] * 28


# -- requests ---------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("hedge_after_s", [0, 50])
def test_blocking_calls_wait_for_room(world, site, link, hedge_after_s):
    client = connected(site, retries_max=0, hedge_after_s=hedge_after_s, **SMALL_ROOM)
    with ThreadPoolExecutor(8) as pool, world.takes(2, within_s=0.1):
        sizes = pool.map(lambda _: client.call("Files.size", PART, idempotent=True), range(8))
        assert list(sizes) == [len(PART)] * 8


@pytest.mark.slow
def test_awaited_calls_wait_for_room_from_the_dial_on(site, link):
    client = site.async_client(timeout_s=100, retries_max=0, **SMALL_ROOM)

    async def main():
        return await asyncio.gather(*(client.call("Files.size", PART) for _ in range(8)))

    assert asyncio.run(main()) == [len(PART)] * 8


def test_a_future_fails_instead_of_blocking(world, site, link):
    client = connected(site, retries_max=0, **SMALL_ROOM)
    with world.takes(0):
        futures = [client.future("Files.size", PART) for _ in range(8)]
    assert {each.exception() and each.exception().errno for each in futures} == {None, 1011}


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["future", "oneway"])
def test_calls_that_never_wait_do_not_starve_a_blocking_call(world, site, link, kind):
    client = connected(site, retries_max=0, **SMALL_ROOM)

    def start_call():
        with contextlib.suppress(RpcError):
            getattr(client, kind)("Files.size", PART[: MIB // 8])

    with ThreadPoolExecutor(1) as pool:
        for _ in range(20):
            start_call()
        blocking = pool.submit(client.call, "Files.size", PART, timeout_s=3)
        while not blocking.done():
            start_call()
            world.advance(0.02)
    assert blocking.result() == len(PART)


@pytest.mark.parametrize("wire", ["prpc"])
def test_short_one_way_calls_have_room_behind_awaited_long_ones(world, site, files, link):
    client = site.async_client(timeout_s=100, retries_max=0, **SMALL_ROOM)

    async def main():
        await client.call("Files.size", b"")
        longs = asyncio.gather(*(client.call("Files.size", bytes(700_000)) for _ in range(2)))
        await asyncio.sleep(0.01)
        await client.oneway("Files.note", "short")
        await longs

    asyncio.run(main())
    world.advance(1)
    assert files.started == ["short"]


@pytest.mark.slow
def test_short_requests_have_a_limit_too(site, link):
    client = connected(site, retries_max=0, **SMALL_ROOM)
    futures = [client.future("Files.size", PART[:30_000]) for _ in range(200)]
    assert sum(not each.exception() for each in futures) * 30_000 < 2.5 * MIB


def test_a_request_that_waits_beyond_its_deadline_is_never_sent(world, site, link):
    client = connected(site, retries_max=0, **SMALL_ROOM)
    link.cut()
    sent = [client.future("Files.size", PART) for _ in range(3)]
    with world.takes(1), pytest.raises(RpcError, match="DEADLINE_EXCEEDED"):
        client.call("Files.echo", PART, timeout_s=1)
    link.mend()
    world.advance(5)
    assert site.served.server.statistics().calls == 1 + sum(not each.exception() for each in sent)


@pytest.mark.slow
def test_waiting_requests_leave_a_stopping_server(world, site, files, link):
    client = connected(site, retries_max=0, **SMALL_ROOM)
    link.bytes_per_s = MIB / 16
    with ThreadPoolExecutor(8) as pool:
        calls = [pool.submit(client.call, "Files.size", PART) for _ in range(6)]
        world.advance(0.1)
        pool.submit(site.served.server.stop, 60)
        world.advance(0.1)
        codes = [each.exception().code for each in calls if each.done()]
        assert codes == [StatusCode.UNAVAILABLE] * 4
