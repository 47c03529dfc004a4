"""Recognises the types that msgspec lacks: numpy's, Pydantic's, and subclasses of its own.

numpy and Pydantic are never imported for a test: a program that has their values has them already.
"""

import sys
from collections import UserString
from collections.abc import (
    Collection,
    Iterable,
    Iterator,
    Mapping,
    MappingView,
    Sequence,
    Set,
    Sized,
)
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum
from importlib.util import find_spec
from operator import methodcaller
from types import NoneType
from typing import Any, Final
from uuid import UUID

from msgspec.msgpack import Ext

from libevrpc.encoding.buffers import may_share
from libevrpc.encoding.hints import Hint
from libevrpc.encoding.typed.problems import unsendable
from libevrpc.errors import with_article

type Value = Any
"""An object of the program: an argument, a result, or a part of one."""
type Plain = Any
"""A part of a message in the types of JSON or msgpack: dicts, lists and scalars."""
type FieldInfo = Any
"""Pydantic's description of a field. Its class cannot be named without importing Pydantic."""

BYTES: Final = (bytes, bytearray, memoryview)
JSON_SCALARS: Final = frozenset({NoneType, bool, int, float, str})
TIMES: Final = frozenset({datetime, time})
"""The scalars that may have an offset from UTC."""
SCALARS: Final = JSON_SCALARS | TIMES | {*BYTES, date, timedelta, Decimal, UUID}
"""The types without parts that msgspec reads and writes."""
MASKS: Final = ("**********", b"**********")
"""What a secret holds that was read from Pydantic's JSON."""
ARRAY_DATA: Final = 1
"""The extension type of an array's data. msgspec would read a `bin` as read-only bytes, and the
second copy for an array that can be written cost a third of a call with 8 MiB."""
_offset_of = methodcaller("utcoffset")
_MINUTE = timedelta(minutes=1)
_SECRETS = ("SecretStr", "SecretBytes", "Secret")


def _is_subclass(kind: Hint, module: str, name: str) -> bool:
    """Return True for a subclass of a library's class, if the program has loaded that library."""
    base = getattr(sys.modules.get(module), name, None)
    return base is not None and isinstance(kind, type) and base in kind.__mro__


def has_pydantic() -> bool:
    """Return True if Pydantic 2 is installed."""
    return all(find_spec(name) for name in ("pydantic", "pydantic_core"))


def is_model(kind: Hint) -> bool:
    """Return True for a model class of Pydantic 2."""
    return is_pydantic_class(kind) and _is_subclass(kind, "pydantic.main", "BaseModel")


def is_pydantic_class(kind: Hint) -> bool:
    """Return True for a model or a dataclass of Pydantic 2."""
    return isinstance(kind, type) and hasattr(kind, "__pydantic_validator__")


def pydantic_fields(kind: Hint) -> dict[str, FieldInfo]:
    """Return the fields of a class of Pydantic."""
    return getattr(kind, "__pydantic_fields__", {})


def is_field_info(value: object) -> bool:
    """Return True for a result of Pydantic's `Field(...)`."""
    return _is_subclass(type(value), "pydantic.fields", "FieldInfo")


def is_secret(value: object) -> bool:
    """Return True for one of Pydantic's secrets, which it writes as asterisks."""
    kind = type(value)
    return hasattr(kind, "get_secret_value") and any(
        _is_subclass(kind, "pydantic.types", name) for name in _SECRETS
    )


def is_locked(secret: object) -> bool:
    """Return True for a secret of a result that refuses to be read, since it has only its mask."""
    return "get_secret_value" in vars(secret)


def open_variables(kind: Hint) -> tuple[Hint, ...]:
    """Return the type variables of a generic model, which Python's substitution does not reach."""
    if not is_model(kind):
        return ()
    return tuple(getattr(kind, "__pydantic_generic_metadata__", {}).get("parameters", ()))


def is_array(kind: Hint) -> bool:
    """Return True for the class `numpy.ndarray` itself."""
    return kind is getattr(sys.modules.get("numpy"), "ndarray", NotImplemented)


def is_array_value(value: object) -> bool:
    """Return True for an array of numpy, also of a subclass."""
    return _is_subclass(type(value), "numpy", "ndarray")


def have_whole_minutes(times: list[Value]) -> bool:
    """Return True if no offset from UTC has seconds, which RFC 3339 cannot express."""
    if len(times) > 2 and type(zone := times[0].tzinfo) is timezone:  # its offset never changes
        times = [times[0], *(each for each in times if each.tzinfo is not zone)]
    for offset in set(map(_offset_of, times)):  # noqa: SIM110 - a generator would double the time
        if offset and offset % _MINUTE:
            return False
    return True


def in_whole_minutes(value: datetime | time) -> datetime | time:
    """Return the same instant with an offset that RFC 3339 can express.

    Most zones had offsets with seconds until the early 20th century. msgspec would round only the
    offset, and so send another instant. Rounding up keeps midnight on its day.
    """
    offset = value.utcoffset()
    if not offset:
        return value
    missing = -offset % _MINUTE
    if not missing:
        return value
    if isinstance(value, time):
        raise unsendable("a time whose offset from UTC has seconds")
    return value.replace(tzinfo=timezone(offset + missing)) + missing


def simplified(value: Value) -> Value:
    """Return a scalar of a subclass or of numpy as a built-in one, a collection as a list or dict.

    Raises:
        UnfitError: it is neither, or the list or dict would not be the whole value.
    """
    kind = type(value)
    if _is_subclass(kind, "numpy", "generic") and type(value.item()) is not kind:
        return value.item()
    if isinstance(value, datetime) and value == value:  # of pandas or pendulum, but not NaT
        return datetime.isoformat(in_whole_minutes(value))  # type: ignore[arg-type]
    if isinstance(value, str):
        return str.__str__(value)  # the subclass's own `__str__` may show something else
    if isinstance(value, UserString):
        return value.data
    if isinstance(value, int):
        return int(value)
    if isinstance(value, float):
        return float(value)
    if isinstance(value, BYTES):
        return bytes(value)
    if not isinstance(value, Collection) or isinstance(value, type):
        raise unsendable(with_article(kind.__name__))
    if getattr(value, "ndim", None) == 0:  # Iterating a tensor of PyTorch or JAX ends in these.
        text = "convert it with tolist() or item(), or to an array of numpy"
        raise unsendable(f"{with_article(kind.__name__)}; {text}")
    if not _iterates_whole(value):
        text = "iterating would not send all of it, so convert it to a dict or a list"
        raise unsendable(f"{with_article(kind.__name__)}; {text}")
    if isinstance(value, Mapping):
        return dict(value)
    return list(value)


def _iterates_whole(value: Value) -> bool:
    """Return False for a collection that has more than its items, as far as that can be seen."""
    if isinstance(value, Mapping):  # that of a query string or of headers may repeat a key
        pairs = getattr(value, "multi_items", value.items)()
        return len(list(pairs)) == len(set(value))
    if isinstance(value, Sequence | Set | MappingView):
        return True
    if is_table(value):
        return False
    if hasattr(value, "keys"):  # a Series of pandas yields its values without their labels
        return list(value.keys()) == list(range(len(value)))
    if hasattr(value, "__getitem__") and len(value):
        try:
            value[0]
        except LookupError, TypeError:  # it has values under the keys that it yields
            return False
    # A page of results, for example, may hold its items in one attribute, but no total beside them.
    attributes = getattr(value, "__dict__", {}).items()
    public = [each for name, each in attributes if not name.startswith("_")]
    if len(public) == 1:
        return isinstance(public[0], Sized) and len(public[0]) == len(value)
    return not public


def has_items(value: Value) -> bool:
    """Return True for an object that can stand for a list, such as a generator or a query."""
    if isinstance(value, (str, UserString, *BYTES, Mapping, type, Enum)) or is_model(type(value)):
        return False
    return isinstance(value, Iterable) and not is_table(value) and getattr(value, "ndim", 1) != 0


def is_table(value: Value) -> bool:
    """Return True for an object that yields the names of its parts, such as a DataFrame."""
    has_names = hasattr(type(value), "keys") or hasattr(type(value), "columns")
    yields_items = isinstance(value, Sequence | Iterator) or getattr(value, "ndim", None) == 1
    return has_names and isinstance(value, Collection) and not yields_items


def read_extension(code: int, data: memoryview) -> object:
    """Return the value of one of msgpack's extensions; an `ext_hook`."""
    if code != ARRAY_DATA:
        return Ext(code, bytes(data))
    # A message that may be written belongs to its array; see `new_buffer`.
    message = data.obj
    is_own = type(message) is bytearray and not data.readonly and may_share(len(data), len(message))
    if is_own:
        return data
    return bytearray(data)
