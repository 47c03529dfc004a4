"""Finds the program's objects of certain classes, which no registry lists."""

import gc
from collections.abc import Callable
from typing import Any

_FROZEN_BY_PYTHON_MAX = 2000
"""Python may count some hundred objects as frozen from its start. An interpreter that has
imported libevrpc has more than this many, so `gc.freeze` exceeds it."""


def instances(is_wanted: Callable[[type], bool], frozen_known: int = _FROZEN_BY_PYTHON_MAX) -> Any:
    """Return a list of the objects whose class `is_wanted`.

    Only the class is read, since `isinstance` would make a lazy proxy load its object.

    Args:
        frozen_known: what `gc.freeze` has hidden is searched only if it is more objects than this.
            The search writes to each of them, which copies the memory that a fork shares.
    """
    searches_frozen = gc.get_freeze_count() > frozen_known
    if searches_frozen:
        gc.unfreeze()
    objects = gc.get_objects()
    if searches_frozen:
        gc.freeze()
    classes = {id(kind): kind for kind in map(type, objects)}  # A metaclass may forbid hashing.
    wanted = {key for key, kind in classes.items() if is_wanted(kind)}
    return [each for each in objects if id(type(each)) in wanted]


def frozen_count() -> int:
    """Return a `frozen_known` that covers all objects that are frozen now."""
    return max(gc.get_freeze_count(), _FROZEN_BY_PYTHON_MAX)
