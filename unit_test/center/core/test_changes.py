"""What counts as a change of a service, and when a center cannot tell."""

from dataclasses import replace

import pytest

from center.core.changes import GONE_MAX, STEPS_KEPT, VERSIONS_KEPT, Changes
from center.core.map_state import MapState
from libevrpc.cluster.clustermap import ClusterMap, ServerEntry, ServerState, ServiceTable
from libevrpc.cluster.ownership import Grant

GRANT = Grant("s", True, 1, 1).tag("A")
A, B = ServerEntry("a:1", ("A",)), ServerEntry("b:1", ("B",))
TABLES = ServiceTable(("A",), (0,), bytes(2)), ServiceTable(("B",), (1,), bytes(2))
FIRST = ClusterMap("c", 1, 1, (A, B), TABLES)


def after(*maps):
    changes = Changes()
    for each in maps:
        changes = changes.after(MapState.of(each))
    return changes


def with_a(version=2, **fields):
    return replace(FIRST, version=version, servers=(replace(A, **fields), B))


@pytest.mark.parametrize(
    ("new", "changed", "urgent"),
    [
        (with_a(load=0.9, age_s=2.0), False, False),
        (with_a(services=("A", "other")), False, False),
        (replace(with_a(), centers=(1, 2)), False, False),
        (with_a(weight=2.0), True, False),
        (replace(with_a(), tables=(replace(TABLES[0], owners=bytes(4)), TABLES[1])), True, False),
        (with_a(state=ServerState.DRAINING), True, True),
        (with_a(tags=("red",)), True, True),
        (with_a(tags=(GRANT,)), True, False),
        (with_a(tags=(Grant("s", True, 1, 1).tag("another service of A's server"),)), False, False),
        (with_a(tags=("red", GRANT)), True, True),
        (with_a(address="c:1"), True, True),
        (ClusterMap("c", 1, 2, (B,), (replace(TABLES[1], members=(0,)),)), True, True),
    ],
)
def test_a_change_concerns_its_service_alone(new, changed, urgent):
    changes = after(FIRST, new)
    assert changes.is_unchanged("A", (1, 1)) is not changed
    assert changes.is_urgent("A", (1, 1)) is urgent
    assert changes.services_since((1, 1)) == ["A"] * changed
    assert changes.same_since("A") == (0 if new.centers else 2)
    assert changes.is_unchanged("A", (1, 2))
    assert changes.is_unchanged("B", (1, 1))
    assert changes.is_unchanged("unknown", (1, 1))


def test_nothing_is_known_of_a_skipped_version():
    changes = after(FIRST, with_a(3))
    assert [changes.is_unchanged("A", (1, n)) for n in range(5)] == [0, 1, 0, 1, 0]


@pytest.mark.parametrize("other", [{"epoch": 2}, {"cluster_id": "d"}])
def test_another_epoch_or_cluster_changes_every_service(other):
    changes = after(FIRST, replace(with_a(), **other))
    assert not changes.is_unchanged("B", (1, 1))


def test_old_versions_are_forgotten():
    maps = FIRST, with_a(tags=("x",)), with_a(VERSIONS_KEPT, tags=("x",))
    assert after(*maps).is_unchanged("B", (1, 1))
    changes = after(*maps, with_a(VERSIONS_KEPT + 2, tags=("x",)))
    assert not changes.is_unchanged("A", (1, 1))
    assert changes.served == 0b101


def test_changed_services_are_listed_for_the_latest_maps():
    last = STEPS_KEPT + 2
    changes = after(FIRST, with_a(), *(with_a(n, weight=2.0) for n in range(3, last + 1)))
    assert [changes.services_since((1, n)) for n in (1, 2, 3, last)] == [None, ["A"], [], []]


def test_services_that_are_gone_are_forgotten_but_count_as_changed():
    names = tuple(f"gone{number}" for number in range(GONE_MAX + 3))
    crowded = replace(with_a(), tables=(*TABLES, replace(TABLES[0], services=names)))
    changes = after(FIRST, crowded, with_a(3, weight=2.0))
    assert list(changes.changed_in) == ["A"]
    assert [changes.is_unchanged(name, (1, 2)) for name in ("A", "B", "gone0")] == [0, 1, 0]
    assert changes.is_urgent("gone0", (1, 2))
    assert changes.is_unchanged("gone0", (1, 3))


def test_a_version_that_comes_again_after_restored_disks_is_not_confused():
    restored = replace(with_a(3, weight=2.0), epoch=2)
    changes = after(FIRST, with_a(9, weight=2.0), restored)
    assert changes.is_unchanged("A", (2, 3))
    later = changes.after(MapState.of(replace(with_a(9), epoch=2)))
    assert changes.same_since("A") < later.same_since("A")
