"""The error of a channel's call names its origin if it escapes from a handler."""

import pytest

from libevrpc import RpcError, grpc

pytestmark = pytest.mark.live


class Relay:
    def blocking(self, address):
        with grpc.insecure_channel(address) as channel:
            channel.unary_unary("/shop.Stock/Count")(b"")

    async def awaited(self, address):
        async with grpc.aio.insecure_channel(address) as channel:
            await channel.unary_unary("/shop.Stock/Count")(b"")


@pytest.mark.parametrize("method", ["blocking", "awaited"])
def test_the_origin(rpc_serve, caplog, method):
    served = rpc_serve(Relay())
    with pytest.raises(RpcError) as caught:
        served.client.call(f"Relay.{method}", served.address)
    for record in caplog.records:
        record.exc_info = None  # its frames keep the descriptor of an asyncio loop open
    assert caught.value.origin == "shop.Stock.Count"
