"""`decoded_bytes_max` limits what the values of a typed message take, wherever it is received."""

import json
from collections.abc import Iterable, Iterator

import pytest

import libevrpc
from libevrpc import RpcClient, RpcError, testing
from unit_test.protocols.http.http_peer import JSON, HttpPeer

pytestmark = pytest.mark.live
LIMIT = 2**20
FEW, MANY = 1000, 5000
"""An empty set takes one byte in a message, and about 300 in memory."""
REFUSED = f"more than {LIMIT} bytes of memory"


@libevrpc.service
class Sets:
    def count(self, sets: list[set[int]]) -> int:
        return len(sets)

    def counts(self, batches: Iterable[list[set[int]]]) -> int:
        return sum(map(len, batches))

    async def make(self, count: int) -> list[set[int]]:
        return [set()] * count

    def stream(self, count: int) -> Iterator[list[set[int]]]:
        yield [set()] * count


@pytest.fixture(scope="module")
def limited():
    with testing.serve(Sets(), decoded_bytes_max=LIMIT) as served:
        yield served


@pytest.mark.parametrize("content_type", [1, 1001])
@pytest.mark.parametrize("wire", ["prpc", "grpc"])
def test_a_server_limits_its_requests(limited, wire, content_type):
    with RpcClient(limited.address, wire=wire) as client:
        sets = client.proxy(Sets, content_type=content_type)
        for call in (
            sets.count,
            lambda batch: sets.counts([batch]),
            lambda batch: client.call("Sets.count", batch, content_type=content_type),
        ):
            assert call([[]] * FEW) == FEW
            with pytest.raises(RpcError, match=REFUSED) as caught:
                call([[]] * MANY)
            assert caught.value.errno == 1003
            assert "raise the server's decoded_bytes_max" in caught.value.text
        assert len(sets.make(MANY)) == MANY  # the client has a limit of its own


def test_the_limit_holds_for_http_and_tinyrpc(limited):
    peer = HttpPeer(limited.address)
    answer = peer.ask("/Sets/count", json.dumps({"sets": [[]] * MANY}), JSON)
    peer.close()
    assert (answer.status, REFUSED in answer.body.decode()) == (400, True)
    with RpcClient(limited.address, wire="tinyrpc", codec="json") as client:
        assert client.call("Sets.count", [[]] * FEW) == FEW
        with pytest.raises(RpcError, match=REFUSED):
            client.call("Sets.count", [[]] * MANY)


@pytest.mark.parametrize("wire", ["prpc", "grpc"])
def test_a_client_limits_its_replies(wire):
    with (
        testing.serve(Sets()) as served,
        RpcClient(served.address, wire=wire, decoded_bytes_max=LIMIT) as client,
    ):
        sets = client.proxy(Sets)
        for call in sets.make, lambda count: next(iter(list(sets.stream(count)))):
            assert len(call(FEW)) == FEW
            with pytest.raises(RpcError, match=REFUSED) as caught:
                call(MANY)
            assert caught.value.errno == 2002
            assert "raise the client's decoded_bytes_max" in caught.value.text
        assert sets.count([set()] * MANY) == MANY  # another server of this class has a limit
