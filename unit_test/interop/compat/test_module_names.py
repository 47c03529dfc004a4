"""Documented module names lead to the modules that have moved."""

from libevrpc.core import gob as documented
from libevrpc.encoding import gob


def test_gob_has_all_its_names_at_the_documented_place() -> None:
    assert documented.__all__ == gob.__all__
    assert all(getattr(documented, name) is getattr(gob, name) for name in gob.__all__)
