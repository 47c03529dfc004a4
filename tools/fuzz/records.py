"""Fuzz the readers of a center's record and of the patches in it.

python tools/fuzz/records.py [--rounds N] [--seed N]
"""

import argparse
import sys
from contextlib import suppress
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from random import Random
from typing import Any

import msgpack

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from center import record_format
from center.core.map_patch import OWNER, MapPatch, Table, TableEdit
from center.core.map_state import MapState
from center.core.record import MapRecord, Patch, Record
from fuzz.wires import mutated
from libevrpc.cluster.clustermap import ClusterMap, ServerEntry
from libevrpc.errors import ProtocolError

__all__ = ["fuzz", "sample_records"]

A, B, C = "127.64.95.1:1", "127.64.95.2:1", "127.64.95.3:1"
VALUES: tuple[Any, ...] = (
    *(None, True, -1, 0, 1, 2, 3, 65535, 1 << 63, 0.5, "", "Foo", "Bar", A, B, C),
    *(b"", b"\0", b"\0\1", [], [[]], {}, ["Foo"], ["Bar", "Foo"], ["Foo", "Bar"], [A], [0, 0]),
)


def sample_records() -> list[Record]:
    """Return successive records, with commit marks, a promise and all kinds of patches."""

    def head(version: int, *servers: ServerEntry) -> ClusterMap:
        return ClusterMap("c1", 1, version, servers, centers=(1,))

    foo, both = ("Foo",), ("Bar", "Foo")
    owners = b"".join(map(OWNER.pack, (0, 1, 0, 1)))
    changes = (
        MapPatch(
            head(2, ServerEntry(A, both), ServerEntry(B, both)), (), (Table(both, (A, B), owners),)
        ),
        MapPatch(
            head(3, ServerEntry(C, foo, 2.0, tags=("blue",))),
            tables=(Table(("Bar",), (A, B), owners),),
            edits=(TableEdit(foo, "Foo", 3, ((2, C),), ((3, 2),)),),
        ),
        MapPatch(
            head(4, ServerEntry(B, foo)),
            (A,),
            (Table(("Bar",)),),
            (TableEdit(foo, "Foo", 2, ((0, C),), ((3, 0),)),),
        ),
    )
    kept = MapRecord(1, 1, (0, 0), head(1).encode())
    records = [Record("c1", 1, kept, True, "digest", 1)]
    for change in changes:
        digest = kept.state().patched(change).digest
        kept = kept.patched(Patch(kept.stamp, digest, change.encode()))
        records += [replace(records[0], map=kept, committed=each) for each in (False, True)]
    return [*records, replace(records[-1], accepted_epoch=2)]


def fuzz(rng: Random, rounds: int) -> int:
    """Read damaged files, frames and patches; return how many were accepted. A fault raises."""
    records = sample_records()
    content = record_format.encode_journal(1, records[0])
    frames: list[tuple[bytes, bytes]] = []
    patches: list[tuple[MapState, bytes]] = []
    for before, after in pairwise(records):
        steps = record_format.patches_between(before, after)
        assert steps is not None
        assert before.map is not None
        patches += [(before.map.state(), each.payload) for each in steps]
        frame = record_format.encode_change(len(content), after, steps)
        frames.append((content, frame[record_format.FRAME_HEAD.size : -record_format.CRC_BYTES]))
        content += frame
    accepted = 0
    for _ in range(rounds):
        with suppress(ProtocolError):
            assert record_format.decode(mutated(rng, [content]))[1] in records
            accepted += 1
        with suppress(ProtocolError):  # a right checksum lets the damage reach the inner readers
            start, body = rng.choice(frames)
            record_format.decode(
                start + record_format.encode_frame(len(start), _damaged(rng, body))
            )
            accepted += 1
        state, payload = rng.choice(patches)
        accepted += _is_accepted(state, _damaged(rng, payload))
    return accepted


def _is_accepted(before: MapState, payload: bytes) -> bool:
    """Apply a patch, and check that a snapshot of the result gives the same map again."""
    try:
        state = before.patched(MapPatch.decode(payload))
    except ProtocolError:
        return False
    again = MapState.of(ClusterMap.decode(state.whole().encode()))
    assert again.rows.copy() == state.rows.copy(), payload
    assert again.tables.copy() == state.tables.copy(), payload
    assert again.digest == state.digest, payload
    return True


def _damaged(rng: Random, packed: bytes) -> bytes:
    """Damage the bytes of a msgpack value, or some of its items."""
    if rng.random() < 0.3:
        return mutated(rng, [packed])
    value = msgpack.unpackb(packed)
    for _ in range(rng.randint(1, 3)):
        value = _with_other_item(rng, value)
    return bytes(msgpack.packb(value))


def _with_other_item(rng: Random, value: Any) -> Any:
    """Replace, remove or repeat an item at any depth."""
    if not isinstance(value, list) or not value or rng.random() < 0.1:
        return rng.choice(VALUES)
    at = rng.randrange(len(value))
    if rng.random() < 0.2:
        items = [value[at]] * rng.choice((0, 2))
    else:
        items = [_with_other_item(rng, value[at])]
    return [*value[:at], *items, *value[at + 1 :]]


def main() -> None:
    """Run the fuzzer."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=100_000, help="of three inputs each")
    parser.add_argument("--seed", type=int, default=0, help="of the random numbers")
    given = parser.parse_args()
    print(f"no fault; {fuzz(Random(given.seed), given.rounds)} inputs were accepted")


if __name__ == "__main__":
    main()
