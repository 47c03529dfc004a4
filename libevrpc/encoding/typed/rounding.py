"""Tells the rounding of floats from a change of their values.

Scaling weights to a sum of 1 leaves its own result as it is only in theory. With floats, a second
run moves the last digits.

The numbers of a list, a dict or an array get more room than a single one. Their errors add up, and
an item that should be zero may become 1e-17. But they may also be unrelated, as a Unix time and a
rate in one dict are, so a large number must not hide the change of a small one.
"""

import cmath
import math
import sys
from collections.abc import Collection
from itertools import chain

from libevrpc.encoding.typed.other_types import Value

_SINGLE_TOLERANCE = 1e-13
"""About 450 units in the last place. It still notices a Unix time that moves by a millisecond."""
_EXACT_SHARE = 2 / 3
"""The share of its digits that an item must keep. That leaves 4e-11, or 2e-5 for float32."""
_NORMALISED_TOLERANCE = 1e-6
"""For numbers up to 1. Programs scale them as float32, or by `x / (norm + 1e-8)`."""


def are_numbers_close(one: complex, other: complex) -> bool:
    """Return True if two floats or complex numbers differ only by rounding."""
    return cmath.isclose(one, other, rel_tol=_SINGLE_TOLERANCE)


def _tolerances(epsilon: float, largest: float) -> tuple[float, float]:
    """Return the relative and the absolute tolerance for the items of a collection.

    Args:
        epsilon: the precision of their type.
        largest: the magnitude of the largest finite item.
    """
    # Centring numbers near 100 leaves an error of their last digits in the small results.
    of_normalised = max(_NORMALISED_TOLERANCE, math.sqrt(epsilon)) * min(largest, 1)
    of_sums = 4 * epsilon * largest
    return epsilon**_EXACT_SHARE, max(of_normalised, of_sums)


def are_vectors_close(one: Collection[Value], other: Collection[Value]) -> bool:
    """Return True if two collections of equal length have floats that differ only by rounding."""
    if not all(isinstance(each, float) for each in chain(one, other)):
        return False
    numbers = [*one, *other]
    largest = max(filter(math.isfinite, map(abs, numbers)), default=0.0)
    relative, absolute = _tolerances(sys.float_info.epsilon, largest)
    for sent, read in zip(one, other, strict=True):
        is_missing = math.isnan(sent) and math.isnan(read)
        if not (is_missing or math.isclose(sent, read, rel_tol=relative, abs_tol=absolute)):
            return False
    return True


def is_array_like(value: object) -> bool:
    """Return True for an array or a scalar of numpy, and for a tensor or a table that gives one."""
    return hasattr(type(value), "__array__") and "numpy" in sys.modules


def are_arrays_equal(one: Value, other: Value, allows_rounding: bool) -> bool:
    """Return True if two arrays have the same shape and items, or if they cannot be compared."""
    import numpy

    try:
        one = numpy.asarray(one)
        other = numpy.asarray(other)
        if one.shape != other.shape:
            return False
        # NaN and NaT differ from themselves.
        differs = (one != other) & ((one == one) | (other == other))
    except TypeError, ValueError, RuntimeError:  # such as a tensor on a GPU
        return True
    if not differs.any():
        return True
    if not allows_rounding:
        return False
    if one.dtype.kind == "O":  # such as a table with both texts and numbers
        return are_vectors_close(one[differs].tolist(), other[differs].tolist())
    if one.dtype.kind not in "fc" or other.dtype.kind not in "fc":
        return False
    epsilon = float(max(numpy.finfo(one.dtype).eps, numpy.finfo(other.dtype).eps))
    with numpy.errstate(all="ignore"):  # an overflow gives infinity, which is a difference
        largest = float(numpy.abs(one[numpy.isfinite(one)]).max(initial=0))
        relative, absolute = _tolerances(epsilon, largest)
        return bool(numpy.allclose(other[differs], one[differs], rtol=relative, atol=absolute))
