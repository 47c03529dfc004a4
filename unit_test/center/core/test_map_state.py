"""Maps as rows and tables, their patches, and the patches that a record keeps."""

from copy import deepcopy
from dataclasses import replace
from random import Random

import msgpack
import pytest

from center.core import layered, record
from center.core.layered import LayeredMap
from center.core.map_patch import MapPatch, Table, TableEdit
from center.core.map_state import MapState
from center.core.record import MapRecord, Patch
from libevrpc.cluster.clustermap import ClusterMap, ServerEntry, ServiceTable
from libevrpc.errors import ProtocolError

BOTH = "x", "y"
ROWS = ServerEntry("a:1", BOTH), ServerEntry("b:1", BOTH)
WHOLE = ClusterMap("c", 1, 1, ROWS, (ServiceTable(BOTH, (0, 1), b"\0\0\1\0"),))
HEAD = ClusterMap("c", 1, 2)


def test_a_layered_map_behaves_like_a_copied_dict(monkeypatch):
    monkeypatch.setattr(layered, "RECENT_MAX", 6)
    rng, versions = Random(1), [(LayeredMap({}), {})]
    for _ in range(300):
        changes = {name: rng.choice((None, 1, 2)) for name in rng.sample("abcdefghijkl", 2)}
        held = versions[-1][0].updated(changes)
        plain = {name: value for name, value in (versions[-1][1] | changes).items() if value}
        assert (len(held), {name: held[name] for name in held}) == (len(plain), plain)
        other, its = rng.choice(versions[-5:])
        assert sorted(held.differences(other)) == sorted(dict(plain.items() ^ its.items()))
        versions.append((held, plain))
    with pytest.raises(KeyError):
        held["z"]


@pytest.mark.parametrize(
    ("fields", "problem"),
    [
        ({"removed": ("a:1",)}, "outdated table"),
        ({"tables": (Table(("x",)),)}, "outdated table"),
        ({"tables": (Table(BOTH), Table(("x",)))}, "repeats a service"),
        ({"tables": (Table(BOTH, ("z:1",), b"\0\0"),)}, "unknown or repeated"),
        ({"tables": (Table(BOTH, ("a:1", "a:1"), b"\0\0"),)}, "unknown or repeated"),
        ({"edits": (TableEdit(BOTH, "z", 2),)}, "unknown table"),
        ({"edits": (TableEdit(BOTH, "x", 3),)}, "contradict"),
        ({"edits": (TableEdit(BOTH, "x", 2, ((0, "b:1"),)),)}, "contradict"),
        ({"edits": (TableEdit(BOTH, "x", 2),), "removed": ("a:1",)}, "contradict"),
        ({"edits": (TableEdit(BOTH, "x", 2, (), ((2, 0),)),)}, "out of range"),
        ({"edits": (TableEdit(BOTH, "x", 2, (), ((0, 2),)),)}, "out of range"),
        ({"edits": (TableEdit(BOTH, "x", 1),), "removed": ("b:1",)}, "keeps slots"),
    ],
)
def test_a_patch_that_would_break_the_map_is_refused(fields, problem):
    with pytest.raises(ProtocolError, match=problem):
        MapState.of(WHOLE).patched(MapPatch(HEAD, **fields))


@pytest.mark.parametrize("edit", [7, [[], 1, 1, [], []], [[], "x", -1, [], []]])
def test_a_patch_of_other_types_is_refused(edit):
    with pytest.raises(ProtocolError, match="not a patch"):
        MapPatch.decode(msgpack.packb([HEAD.encode(), [], [], [edit]]))


def next_patch(held, *tags):
    rows = (replace(ROWS[0], tags=tags),)
    patch = MapPatch(ClusterMap("c", 1, held.version + 1, rows))
    return Patch(held.stamp, held.state().patched(patch).digest, patch.encode())


def test_a_patch_applies_only_to_its_parent():
    first = MapRecord(1, 1, (0, 0), WHOLE.encode())
    second = first.patched(next_patch(first, "t"))
    assert not second.is_encoded
    assert {second, deepcopy(second)} == {MapRecord(1, 2, (1, 1), second.payload)}
    assert second not in (first, None)
    with pytest.raises(ProtocolError, match=r"1\.1 follows 1\.2"):
        second.patched(next_patch(first))
    other = replace(WHOLE, servers=(ROWS[0], replace(ROWS[1], weight=2.0)))
    with pytest.raises(ProtocolError, match="another map"):
        MapRecord(1, 1, (0, 0), other.encode()).patched(next_patch(first))


def test_a_record_keeps_a_limited_number_and_length_of_patches(monkeypatch):
    monkeypatch.setattr(record, "PATCHES_MAX", 2)
    held = MapRecord(1, 1, (0, 0), WHOLE.encode())
    for _ in range(3):
        held = held.patched(next_patch(held))
    assert repr(held) == "MapRecord(1.4 after 1.3)"
    assert [each.stamp for each in held.patches_since((1, 2))] == [(1, 3), (1, 4)]
    assert held.patches_since((1, 4)) == ()
    assert {held.patches_since(each) for each in ((1, 1), (1, 5), (0, 3))} == {None}
    long = held.patched(next_patch(held, "t" * record.PATCHES_BYTES_MAX))
    assert long.patches_since(held.stamp) is None
