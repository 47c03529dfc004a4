"""The limits of the internal service, whose requests are answered on a loop."""

from types import SimpleNamespace

import pytest

from libevrpc import RpcError
from libevrpc.protocols.events import UNARY, Head, Request
from libevrpc.protocols.prpc.server import PrpcServer
from libevrpc.server.calls import internal


@pytest.mark.parametrize(
    "fields", [{"payload": bytes(4097)}, {"compress_type": 1}, {"streams": UNARY}]
)
def test_only_short_and_plain_requests_are_taken(fields):
    head = Head("evrpc.Internal", "Ping")
    internal.check_internal(Request(PrpcServer, head, payload=bytes(4096)))
    with pytest.raises(RpcError, match="Internal takes"):
        internal.check_internal(Request(PrpcServer, head, **fields))


def test_a_command_needs_an_admin_and_a_place_in_the_queue(monkeypatch):
    def run(job, waiting_max):
        if has_place := thread.waiting < waiting_max:
            job()
        return has_place

    thread = SimpleNamespace(waiting=63, run=run)
    monkeypatch.setattr(internal, "SerialThread", lambda name: thread)
    entries = internal.internal_entries(dict, str, lambda request, who: who, ["root ops"])
    [steer] = [each.handler for each in entries if each.method == "Steer"]
    answers = []

    def command(*names):
        peer = SimpleNamespace(peer="peer", credentials=SimpleNamespace(names=names))
        steer(None, peer)(answers.append)

    command("shop", "ops")
    with pytest.raises(RpcError, match="shop is not in"):
        command("shop", "host")
    thread.waiting += 1
    with pytest.raises(RpcError, match="too many commands wait"):
        command("ops")
    assert answers == ["ops at peer"]
