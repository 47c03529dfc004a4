"""A client applies patches that fit, and asks for the whole part after any other."""

import random
import struct
from dataclasses import replace

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from libevrpc.balancing.slots import are_owners_below
from libevrpc.cluster.clustermap import ClusterMap, KnownEndpoints, ServerEntry, ServiceTable
from libevrpc.cluster.mapcache import MapCache, Pull, may_replace, pull_answer
from libevrpc.cluster.part_patch import apply_patch, encode_patch
from libevrpc.errors import ProtocolError
from libevrpc.gen.center_pb2 import PullResponse

A, B, C = (ServerEntry(each, ("S",)) for each in ("a:1", "127.0.0.1:1", "[::1]:1"))
BASE = ClusterMap("c", 1, 1, (A, B), (ServiceTable(("S",), (0, 1), b"\0\0\1\0"),))
NEXT = ClusterMap("c", 1, 2, (A, B, C), (ServiceTable(("S",), (0, 1, 2), b"\2\0\1\0"),))
HEAD = ClusterMap("c", 1, 2, (C,))
PATCH = encode_patch(HEAD, 3, [2], BASE.tables[0].owners, NEXT.tables[0].owners)


@pytest.mark.parametrize(
    "rest",
    [
        (),
        (0, [0], []),
        (1 << 40, [2], []),
        (2.5, [2], []),
        (4, [2], []),
        (2, [2], []),
        (3, [], []),
        (1, [0], []),
        (3, [2], [(0, b"\3\0")]),
        (3, [2], [(4, b"\0\0")]),
        (3, [2], [((1 << 64) - 1, b"\0")]),
        (3, [2], [(0, "ab")]),
    ],
)
def test_an_invalid_patch_is_refused(rest):
    with pytest.raises(ProtocolError):
        apply_patch(BASE, msgpack.packb([HEAD.encode(), *rest]))


@pytest.mark.parametrize(
    "base", [None, replace(BASE, cluster_id="d"), BASE.part("T"), replace(BASE, servers=(A, C))]
)
def test_a_patch_for_another_map_is_refused(base):
    with pytest.raises(ProtocolError):
        apply_patch(base, PATCH)


def test_a_client_asks_for_patches_until_one_does_not_fit():
    cache = MapCache(["c:1"], random.Random(1))

    def answer(pull, **fields):
        actions = cache.answered(pull.number, pull_answer(PullResponse(**fields), pull.held), 0.0)
        return next(each for each in actions + cache.tick(1.0) if isinstance(each, Pull))

    poll = answer(cache.start(0.0)[0], map=BASE.encode(), revision=7)
    assert poll.request("id", "S").revision == 7
    poll = answer(poll, patch=PATCH, revision=8)
    assert (cache.map, poll.revision) == (NEXT, 8)
    poll = answer(poll, patch=b"junk", revision=9)
    assert (cache.map, poll.revision) == (NEXT, 0)


def test_endpoints_are_reused_in_any_seat():
    known = KnownEndpoints()
    before = known.update([A, B, C])
    after = known.update([C, B, replace(A, load=0.5), ServerEntry("d:1")])
    assert (after[0] is before[2], after[1] is before[1], after[2].load) == (True, True, 0.5)
    assert [each.address for each in after] == [C.address, B.address, "a:1", "d:1"]
    assert known.update([B]) == (before[1],)


@pytest.mark.slow
@given(st.lists(st.integers(0, 1030), min_size=1, max_size=4), st.integers(0, 1030))
def test_owners_are_checked_as_one_by_one(owners, members):
    packed = struct.pack(f"<{len(owners)}H", *owners)
    for limit in (members, max(owners), max(owners) + 1):
        assert are_owners_below(packed, limit) == (max(owners) < limit)


@pytest.mark.parametrize("columns", [5, [2, "c", 9, 9], [1, "c", 9, 9, "damaged"]])
def test_a_damaged_stored_map_is_replaced_whatever_its_stamp(columns):
    stored = msgpack.packb([1, msgpack.packb(columns), None, []])
    assert may_replace(stored, msgpack.packb([1, BASE.encode(), None, []]))


def test_a_client_gets_the_same_figures_as_the_center_has():
    made = replace(BASE, servers=(replace(A, weight=1 / 3, load=2 / 3), B))
    assert pull_answer(PullResponse(map=made.encode())).map == made
