"""How much of a response may wait on a connection that has no room left."""

from types import SimpleNamespace

import pytest

from libevrpc.protocols.grpc.messages import GrpcEngine


@pytest.mark.parametrize(("stream_id", "room_bytes"), [(1, 70), (3, 100)], ids=["open", "closed"])
def test_only_what_its_own_stream_holds_counts_against_a_response(stream_id, room_bytes):
    engine = SimpleNamespace(open_streams={1: SimpleNamespace(unsent_bytes=30)}, unsent_bytes=1000)
    assert GrpcEngine.response_fits(engine, stream_id, room_bytes, 100, 1000)
    assert not GrpcEngine.response_fits(engine, stream_id, room_bytes + 1, 100, 1000)
