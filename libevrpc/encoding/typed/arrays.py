"""numpy's arrays as a map of `dtype`, `shape` and `data`. Imported only where a hint names one."""

import math
import re
from itertools import chain
from typing import Any, get_args, get_origin

import numpy
from msgpack import ExtType

from libevrpc.encoding.base64_text import from_base64
from libevrpc.encoding.hints import UNIONS, Hint, bare, origin_of
from libevrpc.encoding.typed.other_types import ARRAY_DATA, Plain
from libevrpc.encoding.values import VALUES_MAX
from libevrpc.errors import ProtocolError

type Array = numpy.ndarray[Any, Any]
type Dtype = numpy.dtype[Any]

_TIMES = r"[mM]8(\[([1-9][0-9]{0,3})?[a-zA-Z]{1,2}\])?"
_DTYPE = rf"[<>|](b1|[iu][1248]|f[248]|c(8|16)|{_TIMES}|[SU][1-9][0-9]{{0,7}})"
"""The types of the array interface ("typestr") whose bytes mean the same in every process. Those of
an object array are pointers, and those of a long double depend on the processor."""
_DIMENSIONS_MAX = 64
"""As in numpy 2 (NPY_MAXDIMS)."""
_CODE_POINT_MAX = 0x10FFFF
_USUAL_ITEMS = {"b": "bool", "i": "int64", "u": "uint64", "f": "float64", "c": "complex128"}
_NAMES = (
    *("bool", "int8", "int16", "int32", "int64", "uint8", "uint16", "uint32", "uint64"),
    *("float16", "float32", "float64", "complex64", "complex128"),
    *("datetime64", "timedelta64", "bytes", "str"),
)
"""The dtypes that `_DTYPE` matches."""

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


def write(array: Array) -> dict[str, Plain]:
    """Return the map of an array. It refers to the memory of one that is contiguous.

    A strided or transposed array is copied, even if the caller lends its arrays.

    Raises:
        TypeError: the bytes of the array are not its whole value.
    """
    remedy = "arrays carry numbers, times, and texts of a fixed length"
    if hasattr(array, "mask"):
        raise TypeError(f"a masked array; {remedy}")
    if not re.fullmatch(_DTYPE, array.dtype.str):
        raise TypeError(f"an array of {array.dtype}; {remedy}")
    data = numpy.ascontiguousarray(array).reshape(-1).view(numpy.uint8).data
    return {"dtype": array.dtype.str, "shape": array.shape, "data": data}


def read(hint: Hint, value: Plain) -> Array:
    """Return the array of a map or of nested lists, if it has the items and dimensions of `hint`.

    Raises:
        ValueError: it is no such array.
    """
    match value:
        case {
            "dtype": str(name),
            "shape": [*shape],
            "data": str() | bytes() | bytearray() | memoryview() as data,
        }:
            return _of_data(hint, name, shape, data)
        case {"data": ExtType(code=code, data=data)} if code == ARRAY_DATA:  # in a call by name
            return read(hint, value | {"data": data})
        case list():
            return _of_lists(hint, value)
        case _:
            forms = "nested lists, or an object of dtype, shape and data in base64"
            raise ValueError(f"Expected an array of numpy: {forms}")


def _of_data(hint: Hint, name: str, shape: list[Plain], data: Plain) -> Array:
    """Return the array of a map's entries. They come from the peer, so each is checked first."""
    if not re.fullmatch(_DTYPE, name):
        raise ValueError(f"Expected a dtype of numbers, times or texts, got {name[:40]!r}")
    if len(shape) > _DIMENSIONS_MAX or not all(type(each) is int and each >= 0 for each in shape):
        raise ValueError(f"Expected a shape of up to {_DIMENSIONS_MAX} lengths")
    try:
        data = from_base64(data)
    except ProtocolError as exc:
        raise ValueError(f"data: {exc}") from None
    dtype = numpy.dtype(name)
    size = len(memoryview(data))
    # An empty array needs no bytes, however many empty rows it claims to have.
    rows = math.prod(min(each, 1 << 64) or 1 for each in shape)
    if rows > max(size, VALUES_MAX) or math.prod(shape) * dtype.itemsize != size:
        raise ValueError(f"The shape does not fit {size} bytes of {dtype}")
    _check_hint(hint, dtype, len(shape))
    array = numpy.frombuffer(data, dtype)
    if dtype.kind == "U" and array.view(f"{name[0]}u4").max(initial=0) > _CODE_POINT_MAX:
        raise ValueError("The data is no Unicode text")
    if not (array.flags.writeable and array.flags.aligned):
        array = array.copy()
    return array.reshape(shape)


def _of_lists(hint: Hint, lists: list[Plain]) -> Array:
    """Return the array of nested lists of numbers, with the first item type of `hint` that fits."""
    shape: list[int] = []
    items = [lists]
    while (kinds := set(map(type, items))) == {list} and len(shape) < _DIMENSIONS_MAX:
        if len(lengths := set(map(len, items))) > 1:
            raise ValueError("Expected lists of equal length, since they are rows of an array")
        shape.append(lengths.pop())
        items = list(chain.from_iterable(items))
    if not (kinds <= {int, float} or kinds == {bool}):
        raise ValueError("Expected nested lists of one depth, with only numbers or only booleans")
    dtype = _dtype_for(hint, kinds)
    _check_hint(hint, dtype, len(shape))
    try:
        with numpy.errstate(over="raise"):
            return numpy.array(items, dtype).reshape(shape)
    except OverflowError, FloatingPointError:
        raise ValueError(f"Expected numbers in the range of {dtype}") from None


def _dtype_for(hint: Hint, item_classes: set[type]) -> Dtype:
    """Return the dtype of a hint that best holds items of these classes, or else the usual one."""
    # These are the kinds of dtype that hold the items, the best first (numpy.dtype.kind).
    if bool in item_classes:
        kinds = "b"
    elif float in item_classes:
        kinds = "fc"
    elif int in item_classes:
        kinds = "iufc"
    else:
        kinds = "fiubc"
    for kind in kinds:
        usual = numpy.dtype(_USUAL_ITEMS[kind])
        for item_type in _item_types(hint):
            if item_type in numpy.sctypeDict.values():
                if numpy.dtype(item_type).kind == kind:
                    return numpy.dtype(item_type)
            elif numpy.issubdtype(usual, item_type):  # it is abstract, as `floating` is
                return usual
    return numpy.dtype(_USUAL_ITEMS[kinds[0]])


def _item_types(hint: Hint) -> list[type]:
    """Return the item types that a hint allows; none if it allows all."""
    if not get_args(hint):
        return []
    item = bare(get_args(hint)[-1])
    if get_origin(item) is numpy.dtype and get_args(item):
        item = bare(get_args(item)[0])
    members = get_args(item) if get_origin(item) in UNIONS else (item,)
    items = [origin_of(bare(each)) for each in members]
    if all(isinstance(each, type) and issubclass(each, numpy.generic) for each in items):
        return items
    return []


def _check_hint(hint: Hint, dtype: Dtype, dimensions: int) -> None:
    """Compare an array with `ndarray[shape, dtype[item]]`, or with its alias `NDArray[item]`."""
    items = _item_types(hint)
    if items and not any(numpy.issubdtype(dtype, each) for each in items):
        names = " or ".join(each.__name__ for each in items)
        raise ValueError(f"Expected an array of {names}, got one of {dtype}")
    if (declared := dimensions_of(hint)) and declared != dimensions:
        raise ValueError(f"Expected an array of {declared} dimensions, got {dimensions}")


def dimensions_of(hint: Hint) -> int:
    """Return the number of dimensions that a hint requires; 0 if it allows any."""
    if len(get_args(hint)) < 2:
        return 0
    shape = bare(get_args(hint)[0])
    lengths = get_args(shape) if get_origin(shape) is tuple else ()
    return 0 if ... in lengths else len(lengths)


def dtypes_of(hint: Hint) -> tuple[str, ...]:
    """Return the names of the dtypes that a hint allows; none if it allows all."""
    items = _item_types(hint)
    return tuple(name for name in _NAMES if any(numpy.issubdtype(name, each) for each in items))
