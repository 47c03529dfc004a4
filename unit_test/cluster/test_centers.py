"""The order of centers: named ones first, then configured ones, with a limit."""

import pytest

from libevrpc.cluster.centers import CENTERS_MAX, CenterList
from libevrpc.errors import ConfigError


def test_rotation_starts_with_named_centers_and_wraps() -> None:
    centers = CenterList(["a:1", "b:1"], ["old:1", "b:1"])
    assert centers.addresses == ("a:1", "b:1", "old:1")
    centers.set_named(["n:1", "b:1"])
    centers.prefer("n:1")
    assert centers.addresses == ("n:1", "b:1", "a:1")
    assert [centers.current, centers.advance(), centers.advance(), centers.advance()] == [
        "n:1",
        "b:1",
        "a:1",
        "n:1",
    ]


def test_an_empty_list_is_refused_but_a_stored_center_is_enough() -> None:
    with pytest.raises(ConfigError, match="center://"):
        CenterList([])
    assert CenterList([], ["n:1"]).current == "n:1"


def test_new_names_keep_the_present_center_selected() -> None:
    centers = CenterList(["a:1", "b:1"])
    centers.advance()
    assert centers.set_named(["n:1"])
    assert (centers.current, centers.named) == ("b:1", ("n:1",))
    assert not centers.set_named(["n:1", "n:1"])
    assert not centers.set_named([])
    centers.prefer("n:1")
    assert centers.current == "n:1"
    centers.prefer("stranger:1")
    assert centers.current == "n:1"
    assert centers.set_named(["m:1"])
    assert centers.current == "m:1"


def test_number_of_centers_is_bounded() -> None:
    centers = CenterList(["a:1"])
    centers.set_named([f"n{n}:1" for n in range(1000)])
    assert len(centers.addresses) == len(centers.named) == CENTERS_MAX
