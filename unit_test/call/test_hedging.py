"""What `hedge_after_s` must not change for calls that get no second try."""

import gc

import pytest

from libevrpc import RpcClient
from libevrpc.client.attempts import Attempts
from unit_test.support.rpc import wait_until

pytestmark = pytest.mark.live


class Desk:
    def echo(self, value):
        return value

    def open(self, controller):
        controller.accept_stream("welcome").close()


def test_an_answered_request_is_freed_before_its_time_to_hedge(rpc_serve):
    def is_kept():
        calls = (each for each in gc.get_objects() if type(each) is Attempts)
        return any(each.options.settings.hedge_after_s == 600 for each in calls)

    with RpcClient(rpc_serve(Desk()).address, hedge_after_s=600) as client:
        assert client.call("Desk.echo", 1, idempotent=True) == 1
        wait_until(lambda: not is_kept())


def test_an_interceptor_sees_the_server_of_an_idempotent_raw_stream(rpc_serve):
    def note_peer(call):
        yield
        peers.append(call.controller.peer)

    peers, address = [], rpc_serve(Desk()).address
    with RpcClient(address, hedge_after_s=600, interceptors=[note_peer]) as client:
        client.open_stream("Desk.open", idempotent=True).close()
    assert peers == [address]
