"""A healthy server runs every one-way call that was accepted, and a client logs all others."""

import asyncio
import subprocess
import sys
import threading

import pytest

import libevrpc
from libevrpc import RpcClient, RpcError, RpcServer, StatusCode, aio
from libevrpc.client.drivers import _drain_at_exit
from libevrpc.protocols.prpc import codec
from unit_test.support.net import dead_address

virtual = pytest.mark.virtual
both_wires = pytest.mark.parametrize("wire", ["prpc", "grpc"])


class Mail:
    def __init__(self):
        self.done = []

    def send(self, number, span_s, data=b""):
        threading.Event().wait(span_s)
        self.done.append(number)

    async def awaited(self, number, span_s):
        await asyncio.sleep(span_s)
        self.done.append(number)

    @libevrpc.batched(size_max=2)
    def batched(self, pairs):
        return [self.send(*each) for each in pairs]

    async def count(self):
        return len(self.done)

    def count_on_worker(self):
        return len(self.done)

    def reject(self, code):
        self.done.append(code)
        raise RpcError(StatusCode(code), "no such mailbox")

    def relay(self):
        self.client.oneway("Mail.awaited", 1, 60)


@pytest.fixture
def mail():
    return Mail()


@virtual
@both_wires
@pytest.mark.parametrize("method", ["send", "awaited"])
def test_only_a_timeout_of_the_call_is_its_deadline(world, rpc_serve, mail, wire, method, caplog):
    with RpcClient(rpc_serve(mail, workers=1).server.address, wire=wire) as client:
        client.oneway(f"Mail.{method}", 1, 6)
        client.oneway(f"Mail.{method}", 2, 6)
        client.oneway(f"Mail.{method}", 3, 6, timeout_s=5)
        world.advance(20)
    assert mail.done == [1, 2]
    assert f"one-way calls failed count=1 last=Mail.{method}" in caplog.text


@virtual
@pytest.mark.parametrize("shortens", [False, True])
def test_an_interceptor_may_set_a_deadline(world, rpc_serve, mail, shortens):
    def interceptor(call):
        call.deadline_s -= shortens
        yield

    with RpcClient(rpc_serve(mail).server.address, interceptors=[interceptor]) as client:
        client.oneway("Mail.awaited", 1, 6)
        world.advance(7)
    assert mail.done == ([] if shortens else [1])


@virtual
def test_the_call_of_a_handler_outlasts_the_deadline_of_that_handler(world, rpc_serve, mail):
    with RpcClient(rpc_serve(mail).server.address) as mail.client:
        mail.client.call("Mail.relay", timeout_s=1)
        world.advance(61)
    assert mail.done == [1]


@virtual
def test_the_limit_of_a_server_counts_from_the_start_of_a_handler(world, rpc_serve, mail, caplog):
    with RpcClient(rpc_serve(mail, workers=1, call_timeout_max_s=3).server.address) as client:
        for number in range(4):
            client.oneway("Mail.send", number, 2)
        world.advance(9)
        assert (mail.done, caplog.text) == ([0, 1, 2, 3], "")
        client.oneway("Mail.awaited", 4, 4)
    assert len(mail.done) == 4


@virtual
@both_wires
@pytest.mark.parametrize(
    ("method", "limit"),
    [
        ("send", {"calls_per_connection_max": 4}),
        ("send", {"queue_max": 2}),
        ("batched", {"queue_max": 2}),
        ("awaited", {"concurrency_max": {"Mail": 1}}),
    ],
    ids=str,
)
def test_refused_calls_are_sent_again_until_each_has_run_once(
    world, rpc_serve, mail, wire, method, limit, caplog
):
    address = rpc_serve(mail, workers=1, **limit).server.address
    settings = {"wire": wire, "retries_max": 0}
    with RpcClient(address, **settings) as one, RpcClient(address, **settings) as two:
        for number in range(12):
            arguments = [(number, 0.5)] if method == "batched" else (number, 0.5)
            (one, two)[number % 2].oneway(f"Mail.{method}", *arguments)
        world.advance(10)
    assert sorted(mail.done) == list(range(12))
    assert "one-way calls" not in caplog.text


@virtual
@pytest.mark.parametrize("limit", ["calls_per_connection_max", "queue_max"])
def test_a_server_keeps_places_for_other_calls(world, rpc_serve, mail, limit):
    with RpcClient(rpc_serve(mail, workers=1, **{limit: 4}).server.address) as client:
        for number in range(8):
            client.oneway("Mail.send", number, 1)
        world.advance(0.5)
        assert client.call("Mail.count_on_worker")


@virtual
@both_wires
@pytest.mark.parametrize(
    "limit", [{"calls_per_connection_max": 4}, {"unsent_bytes_max": 25_000}], ids=str
)
def test_a_caller_waits_for_a_place_and_then_gets_an_error(world, rpc_serve, mail, wire, limit):
    data = bytes(10_000)
    with RpcClient(rpc_serve(mail).server.address, wire=wire, **limit) as client:
        with world.takes(0, within_s=0.01):
            client.oneway("Mail.send", 1, 7, data)
            client.oneway("Mail.send", 2, 8, data)
            assert client.call("Mail.count") == 0
        with world.takes(5, within_s=0.01), pytest.raises(RpcError, match="2 earlier") as caught:
            client.oneway("Mail.send", 3, 0, data)
        assert caught.value.code is StatusCode.RESOURCE_EXHAUSTED
        with world.takes(2, within_s=0.01):
            client.oneway("Mail.send", 4, 0, data)
    assert mail.done == [1, 4, 2]


@virtual
def test_coroutines_wait_in_order_without_a_thread(rpc_serve, mail):
    async def main():
        async with aio.RpcClient(address, calls_per_connection_max=2) as client:
            calls = (client.oneway("Mail.send", number, 0.1) for number in range(5))
            tasks = [asyncio.create_task(call) for call in calls]
            assert await client.call("Mail.count") == 0
            assert not [each for each in threading.enumerate() if "asyncio_" in each.name]
            tasks.pop(2).cancel()
            await asyncio.gather(*tasks)

    address = rpc_serve(mail).server.address
    asyncio.run(main())
    assert mail.done == [0, 1, 3, 4]


@virtual
@both_wires
def test_what_a_stop_has_not_started_runs_after_a_restart(world, mail, wire, caplog):
    first = RpcServer("127.0.0.1:0", workers=1)
    first.add_object(mail)
    with first, RpcClient(first.address, wire=wire) as client:
        for number in range(5):
            client.oneway("Mail.send", number, 1)
        world.advance(0.5)
        second = RpcServer(first.address)
        second.add_object(mail)
        first.stop(1)
        world.advance(20)
        with second:
            world.advance(4)
    assert sorted(mail.done) == list(range(5))
    assert "one-way calls wait for a server last=Mail.send" in caplog.text


@virtual
@both_wires
def test_calls_find_the_one_server_that_has_their_method(rpc_serve, mail, wire):
    old = type("Mail", (), {"count": lambda self: 0})
    addresses = [rpc_serve(each).server.address for each in (old(), old(), old(), mail)]
    target = "list://" + ",".join(addresses)
    with RpcClient(target, wire=wire, balancer="round_robin", retries_max=1) as client:
        for number in range(8):
            client.oneway("Mail.send", number, 0)
    assert sorted(mail.done) == list(range(8))


@virtual
@both_wires
def test_failed_calls_are_not_repeated_and_all_are_counted(rpc_serve, mail, wire, caplog):
    codes = [StatusCode.UNAVAILABLE, StatusCode.RESOURCE_EXHAUSTED, StatusCode.NOT_FOUND]
    with RpcClient(rpc_serve(mail, workers=1).server.address, wire=wire) as client:
        for code in codes:
            client.oneway("Mail.reject", int(code))
    assert mail.done == codes
    text = "one-way calls failed count=%d last=Mail.reject: no such mailbox"
    assert [each for each in caplog.messages if "one-way" in each] == [text % 1, text % 2]


@virtual
def test_a_close_waits_one_timeout_and_leaves_the_rest_to_the_server(
    world, rpc_serve, mail, caplog
):
    client = RpcClient(rpc_serve(mail, workers=1).server.address)
    for number in range(5):
        client.oneway("Mail.send", number, 2)
    with world.takes(5, within_s=0.1):
        client.close()
    world.advance(6)
    assert mail.done == list(range(5))
    assert [each.partition(":")[0] for each in caplog.messages] == [
        "one-way calls unfinished count=3"
    ]


@virtual
def test_a_close_goes_on_waiting_while_unsent_calls_move_up(rpc_serve, mail, caplog):
    address = rpc_serve(mail, calls_per_connection_max=1).server.address
    with RpcClient(address, wire="grpc") as client:
        assert client.call("Mail.count") == 0  # The client learns the limit on streams.
        for number in range(5):
            client.oneway("Mail.send", number, 2)
    assert mail.done == list(range(5))
    assert "lost" not in caplog.text


@virtual
def test_a_close_logs_the_calls_that_no_server_has_taken(world, caplog):
    client = RpcClient(dead_address())
    for number in range(3):
        client.oneway("Mail.send", number, 0)
    with world.takes(5, within_s=0.1):
        client.close()
    assert "one-way calls lost count=3" in caplog.messages[-1]
    assert "Connection refused" in caplog.messages[-1]


@virtual
def test_a_server_that_ignores_the_mark_runs_all_calls(rpc_serve, mail, monkeypatch, caplog):
    monkeypatch.setattr(codec, "ONEWAY_ACK_FIELD", "evrpc-unknown")
    with RpcClient(rpc_serve(mail, workers=1, queue_max=2).server.address) as client:
        for number in range(8):
            client.oneway("Mail.send", number, 1)
    assert sorted(mail.done) == list(range(8))
    assert "one-way calls" not in caplog.text


EXITS = """
import atexit, multiprocessing, sys
from libevrpc import RpcClient

def send(number):
    client.oneway("Mail.send", number, 0.3 * (number == 3))

client = RpcClient(sys.argv[1], timeout_s=3600)  # An exit that waits for this fails the test.
atexit.register(send, 3)
child = multiprocessing.get_context("fork").Process(target=send, args=[1])
child.start()
child.join()
send(2)
dead = RpcClient(sys.argv[2], timeout_s=0.1)
dead.oneway("Mail.send", 4, 0)
"""


@pytest.mark.live
@pytest.mark.skipif(sys.platform != "linux", reason="it forks")
def test_an_exit_without_a_close_waits_and_logs_what_it_loses(rpc_serve, mail):
    command = [sys.executable, "-c", EXITS, rpc_serve(mail).server.address, dead_address()]
    ended = subprocess.run(command, capture_output=True, text=True, check=True)
    assert mail.done == [1, 2, 3]
    assert "one-way calls lost count=1" in ended.stderr


@virtual
def test_a_repeated_call_has_the_attachment_that_was_accepted(world, rpc_serve):
    seen, buffer = [], bytearray(1)

    class Files:
        def store(self, controller):
            seen.append(bytes(controller.attachment))
            threading.Event().wait(1)

    served = rpc_serve(Files(), concurrency_max="1")
    for buffer[0] in b"abc":
        (controller := libevrpc.ClientController()).attachment = buffer
        served.client.oneway("Files.store", controller=controller)
    world.advance(20)
    assert sorted(seen) == [b"a", b"b", b"c"]


@virtual
def test_later_calls_do_not_prolong_the_wait_of_an_exit(world, rpc_serve, mail):
    address, is_over = rpc_serve(mail, concurrency_max="1").server.address, threading.Event()

    def keep_sending():
        for number in range(1000):
            if not is_over.wait(0.05):
                client.oneway("Mail.send", number, 0.1)

    with RpcClient(address, timeout_s=1) as client:
        (sender := threading.Thread(target=keep_sending)).start()
        world.advance(1)
        _drain_at_exit()
        assert sender.is_alive()
        is_over.set()
        sender.join()
