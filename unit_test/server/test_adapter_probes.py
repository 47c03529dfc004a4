"""Each adapter recognizes the first bytes of its own protocol, and no others."""

import pytest
from fuzz.readers import Readers
from fuzz.seeds import SEEDS
from fuzz.target import server_of
from hypothesis import given, settings
from hypothesis import strategies as st

from libevrpc.protocols.detection import PROBE_BYTES_MAX, Probe, ProtocolAdapter
from libevrpc.protocols.prpc.codec import encode_request

NAMES = tuple(name for name in SEEDS if name != "prpc")
ADAPTERS: dict[str, ProtocolAdapter] = {
    adapter.name: adapter for adapter in Readers(server_of, NAMES).adapters
}


def takers(head: bytes) -> set[str]:
    found = {name for name, each in ADAPTERS.items() if each.probe(head) is Probe.YES}
    return found - {"http"} if "grpc" in found else found  # HTTP/1 is asked later; it answers 505


def willing(head: bytes) -> set[str]:
    return {name for name, each in ADAPTERS.items() if each.probe(head) is not Probe.NO}


@pytest.mark.parametrize("name", SEEDS)
def test_each_protocol_recognizes_its_own_messages_alone(name: str) -> None:
    owner = {name}
    for stream in SEEDS[name]():
        assert takers(stream[:PROBE_BYTES_MAX]) == owner, stream[:20]
        for size in range(4, min(len(stream), PROBE_BYTES_MAX)):
            assert takers(stream[:size]) <= owner
            assert willing(stream[:size]) >= owner


@pytest.mark.slow
@settings(max_examples=300)
@given(st.binary(min_size=4, max_size=PROBE_BYTES_MAX))
def test_no_bytes_are_recognized_by_two_protocols(head: bytes) -> None:
    assert len(takers(head)) <= 1


@pytest.mark.slow
@settings(max_examples=200)
@given(st.text(min_size=1, max_size=20), st.binary(max_size=30), st.integers(5, PROBE_BYTES_MAX))
def test_no_other_adapter_recognizes_frames_of_prpc_and_streaming(
    service: str, body: bytes, size: int
) -> None:
    frame = encode_request(service, "Echo", 1, body, timeout_ms=5)
    for data in (frame, b"STRM" + frame[4:]):
        assert takers(data[:4]) == {"prpc"}
        assert willing(data[:size]) == {"prpc"}
