"""The fuzzer finds no fault in the protocols, and finds a planted one."""

import json
import subprocess
import sys
from pathlib import Path
from random import Random

import pytest
from fuzz.plain_frames import compare_decoders
from fuzz.readers import LIMITS, Readers
from fuzz.seeds import SEEDS
from fuzz.target import server_of
from fuzz.wires import STREAM_BYTES_MAX, cuts, mutated

from libevrpc import native
from libevrpc.protocols.detection import Probe, ProtocolAdapter
from libevrpc.protocols.engine import ServerEngine
from libevrpc.protocols.prpc.codec import PrpcDecoder
from libevrpc.server.connection import adapters

pytestmark = pytest.mark.live

ROOT = Path(__file__).resolve().parent.parent.parent
SEED = "7"


@pytest.mark.slow
@pytest.mark.each_python
def test_a_short_run_finds_no_fault() -> None:
    words = [str(ROOT / "tools" / "fuzz" / "wires.py"), "--seconds", "2", "--seed", SEED]
    done = subprocess.run(
        [sys.executable, *words], cwd=ROOT, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
    found = json.loads(done.stdout.splitlines()[-1])
    assert found["faults"] == 0
    assert found["reader_streams"] > 100
    assert found["reader_requests"] > 20
    assert found["plain_requests"] > 5
    assert found["server_streams"] > 20


def test_every_protocol_is_fuzzed() -> None:
    assert set(SEEDS) - {"prpc"} | {"geerpc"} == set(adapters.ADAPTERS)


@pytest.mark.parametrize("name", SEEDS)
def test_the_seeds_are_valid_requests(name: str) -> None:
    readers = Readers(server_of, [each for each in SEEDS if each != "prpc"])
    requests = [readers.run([stream]) for stream in SEEDS[name]()]
    assert max(requests) >= 1


def test_our_internal_service_is_refused_as_a_session_does() -> None:
    """Its handlers need a call, which the readers have none of."""
    head = b"\x0a\x0eevrpc.Internal\x12\x06Cancel\x18\x00"
    frame = len(head).to_bytes(4, "little") + head
    assert Readers(server_of, ["mprpc"]).run([frame]) == 1


def test_streams_are_edited_and_cut_without_a_loss() -> None:
    rng = Random(1)
    seeds = SEEDS["prpc"]()
    made = {mutated(rng, seeds) for _ in range(200)}
    assert len(made) > 150
    for data in made:
        assert len(data) <= STREAM_BYTES_MAX
        assert b"".join(cuts(rng, data)) == data


def test_seeds_with_metadata_attachments_and_trace_ids_reach_the_cutter() -> None:
    def is_taken(*parts: bytes) -> bool:
        seeds = [each for each in SEEDS["prpc"]() if all(part in each for part in parts)]
        assert seeds
        return any(compare_decoders([each], LIMITS) for each in seeds)

    assert is_taken(b"Echo")
    # The cutter in Python leaves these to the general decoder.
    assert is_taken("grün".encode(), b"raw") == native.IN_USE
    assert is_taken(b"x-request-id", b"value", b"raw") == native.IN_USE


def test_a_faulty_cutter_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    cut = PrpcDecoder.cut

    def loses_the_time_out(self, data, position, events):
        end = cut(self, data, position, events)
        for request in events:
            request.timeout_ms = 0
        return end

    monkeypatch.setattr(PrpcDecoder, "cut", loses_the_time_out, raising=False)
    with pytest.raises(AssertionError):
        compare_decoders(SEEDS["prpc"]()[:1], LIMITS)


def test_a_health_watch_does_not_keep_the_readers_busy() -> None:
    [watch] = [each for each in SEEDS["grpc"]() if b"\x03Foo" in each]
    assert Readers(server_of, ["grpc"]).run([watch, b"", b""]) == 0


class Faulty(ServerEngine):
    """Reads lines of `EVIL`, and fails at the third byte behind that."""

    def receive(self, data: bytes) -> None:
        if len(data) > 6:
            raise IndexError("as asked")

    def respond(self, request, outcome) -> None:
        raise AssertionError("there are no requests")


def test_a_faulty_reader_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    def probe(head: bytes) -> Probe:
        return Probe.YES if head.startswith(b"EVIL") else Probe.NO

    adapter = ProtocolAdapter("evil", True, probe, lambda: Faulty(LIMITS))
    evil = adapters.AdapterEntry(lambda _: adapter)
    monkeypatch.setitem(adapters.ADAPTERS, "evil", evil)
    readers = Readers(server_of, ["evil"])
    assert readers.run([b"EVIL1"]) == 0
    with pytest.raises(IndexError):
        readers.run([b"EVIL123"])
