"""numpy's arrays as a map of `dtype`, `shape` and `data`. Imported only where a hint names one."""

from __future__ import annotations

import math
import re
from typing import Any, get_args, get_origin

import numpy
from msgpack import ExtType

from libevrpc.encoding.byte_places import from_base64
from libevrpc.encoding.hints import UNIONS, bare
from libevrpc.encoding.typed.other_types import ARRAY_DATA
from libevrpc.encoding.values import VALUES_MAX
from libevrpc.errors import ProtocolError

_TIMES = r"[mM]8(\[([1-9][0-9]{0,3})?[a-zA-Z]{1,2}\])?"
_DTYPE = rf"[<>|](b1|[iu][1248]|f[248]|c(8|16)|{_TIMES}|[SU][1-9][0-9]{{0,7}})"
"""The types of the array interface ("typestr") whose bytes mean the same in every process. Those of
an object array are pointers, and those of a long double depend on the processor."""
_DIMENSIONS_MAX = 64
"""As in numpy 2 (NPY_MAXDIMS)."""
_CODE_POINT_MAX = 0x10FFFF

SCHEMA = {
    "description": "A numpy array. `data` has its items in C order.",
    "type": "object",
    "properties": {
        "dtype": {"type": "string", "pattern": f"^{_DTYPE}$"},
        "shape": {"type": "array", "items": {"type": "integer", "minimum": 0}},
        "data": {"type": "string", "contentEncoding": "base64"},
    },
    "required": ["dtype", "shape", "data"],
}


def write(array: Any) -> dict[str, Any]:
    """Return the map of an array. It refers to the memory of one that is contiguous.

    Raises:
        TypeError: the bytes of the array are not its whole value.
    """
    if not re.fullmatch(_DTYPE, array.dtype.str) or hasattr(array, "mask"):
        kind = "a masked array" if hasattr(array, "mask") else f"an array of {array.dtype}"
        raise TypeError(f"{kind}; arrays carry numbers, times, and texts of a fixed length")
    data = numpy.ascontiguousarray(array).reshape(-1).view(numpy.uint8).data
    return {"dtype": array.dtype.str, "shape": array.shape, "data": data}


def read(hint: Any, value: Any) -> Any:
    """Return the array of a map, if it has the items and dimensions of `hint`.

    Raises:
        ValueError: it is no such array.
    """
    match value:
        case {
            "dtype": str(name),
            "shape": [*shape],
            "data": str() | bytes() | bytearray() | memoryview() as data,
        }:
            pass
        case {"data": ExtType(code=code, data=data)} if code == ARRAY_DATA:  # in a call by name
            return read(hint, value | {"data": data})
        case _:
            raise ValueError(
                "Expected an array of numpy; in JSON, an object of dtype, shape and data"
            )
    if not re.fullmatch(_DTYPE, name):
        raise ValueError(f"Expected a dtype of numbers, times or texts, got {name[:40]!r}")
    if len(shape) > _DIMENSIONS_MAX or not all(type(each) is int and each >= 0 for each in shape):
        raise ValueError(f"Expected a shape of up to {_DIMENSIONS_MAX} lengths")
    try:
        data = from_base64(data)
    except ProtocolError as exc:
        raise ValueError(f"data: {exc}") from None
    dtype, size = numpy.dtype(name), len(memoryview(data))
    # An empty array needs no bytes, however many empty rows it claims to have.
    rows = math.prod(min(each, 1 << 64) or 1 for each in shape)
    if rows > max(size, VALUES_MAX) or math.prod(shape) * dtype.itemsize != size:
        raise ValueError(f"The shape does not fit {size} bytes of {dtype}")
    _check_hint(hint, dtype, len(shape))
    array = numpy.frombuffer(data, dtype)
    if dtype.kind == "U" and array.view(f"{name[0]}u4").max(initial=0) > _CODE_POINT_MAX:
        raise ValueError("The data is no Unicode text")
    is_usable = array.flags.writeable and array.flags.aligned
    return (array if is_usable else array.copy()).reshape(shape)


def _check_hint(hint: Any, dtype: Any, dimensions: int) -> None:
    """Compare an array with `ndarray[shape, dtype[item]]`, or with its alias `NDArray[item]`."""
    *shape, item = map(bare, get_args(hint) or [Any])
    item = next(iter(get_args(item)), item) if get_origin(item) is numpy.dtype else item
    items = [get_origin(each) or each for each in map(bare, _members(bare(item)))]
    if all(isinstance(each, type) and issubclass(each, numpy.generic) for each in items):  # noqa: SIM102
        if not any(numpy.issubdtype(dtype, each) for each in items):
            names = " or ".join(each.__name__ for each in items)
            raise ValueError(f"Expected an array of {names}, got one of {dtype}")
    lengths = get_args(shape[0]) if shape and get_origin(shape[0]) is tuple else ()
    if lengths and ... not in lengths and len(lengths) != dimensions:
        raise ValueError(f"Expected an array of {len(lengths)} dimensions, got {dimensions}")


def _members(hint: Any) -> tuple[Any, ...]:
    return get_args(hint) if get_origin(hint) in UNIONS else (hint,)
