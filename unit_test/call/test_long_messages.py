"""Long messages that race for room all arrive; past the last limit, only their own calls fail."""

import threading

import pytest

from libevrpc import RpcClient
from libevrpc.call import binding
from libevrpc.call.binding import Binding
from libevrpc.net.pieces import LONG_BYTES
from libevrpc.net.transport import Transport
from unit_test.support.rpc import WAIT_S

pytestmark = pytest.mark.live
BLOB = bytes(12 * 2**20)  # more than the kernel's buffers take
ROOM_FOR_ONE = dict.fromkeys(("body_bytes_max", "unsent_bytes_max"), len(BLOB) + 8192)


class Files:
    def read(self, name):
        return BLOB

    def stream(self):
        yield BLOB


@pytest.fixture
def race(monkeypatch):
    """Let three threads reach a binding's lock together, while the socket takes no long message.

    Returns the list of what their steps have returned.
    """
    results = []
    act, together, sent = Binding.act, threading.Barrier(3), threading.Event()
    left = threading.Barrier(3, sent.set)
    on_writable, send = Transport.on_writable, Transport.send

    def racing(self, step, *arguments, **options):
        on_worker = "work" in threading.current_thread().name and not sent.is_set()
        if not on_worker or step.__name__ == "accept_stream":
            return act(self, step, *arguments, **options)
        together.wait(WAIT_S)
        try:
            results.append(result := act(self, step, *arguments, **options))
            return result
        finally:
            left.wait(WAIT_S)

    def queue_all(self, data, *more):  # else the reading client lets the kernel take any amount
        if len(data) < LONG_BYTES or sent.is_set() or self.unsent_bytes:
            return send(self, data, *more)
        with self.send_lock:
            return self.send_later(bytes(data), 0, None)

    monkeypatch.setattr(Binding, "act", racing)
    monkeypatch.setattr(Transport, "send", queue_all)
    monkeypatch.setattr(Transport, "on_writable", lambda self: sent.is_set() and on_writable(self))
    monkeypatch.setattr(binding, "SPARE_BYTES", 4096)
    return results


@pytest.mark.slow
@pytest.mark.parametrize("wire", ["prpc", "grpc", "tinyrpc"])
@pytest.mark.parametrize(("factor", "dropped"), [(32, 0), (0.1, 1)])
def test_replies_that_race_for_room(race, rpc_serve, monkeypatch, wire, factor, dropped):
    monkeypatch.setattr(binding, "EXCESS_FACTOR", factor)
    served = rpc_serve(Files(), **ROOM_FOR_ONE)
    with RpcClient(served.address, wire=wire, codec="msgpack", timeout_s=WAIT_S) as client:
        futures = [client.future("Files.read", "a") for _ in range(3)]
        errors = [error for each in futures if (error := each.exception())]
    assert race.count(False) == dropped
    # A refused reply is offered once more, and may find room by then.
    assert ["reply dropped" in each.text for each in errors] in ([], [True] * dropped)


def test_messages_of_streams_that_race_for_room_all_arrive(race, rpc_serve):
    served = rpc_serve(Files(), **ROOM_FOR_ONE)
    streams = [served.client.stream("Files.stream") for _ in range(3)]
    assert [list(map(len, each)) for each in streams] == [[len(BLOB)]] * 3
