"""msgspec's hooks for the types that it lacks: numpy's, Pydantic's, and subclasses of its own.

numpy and Pydantic are never imported for a test: a program that has their values has them already.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Collection, Mapping
from datetime import datetime
from typing import Any

from msgspec.msgpack import Ext

from libevrpc.errors import with_article

_ARRAY_DATA = 1
"""The extension type of an array's data. msgspec would read a `bin` as read-only bytes, and the
second copy for an array that can be written cost a third of a call with 8 MiB."""
WITHIN = "\0"
"""Separates, in the text of a hook's error, the problem from its path within the value."""


def _is_subclass(kind: Any, module: str, name: str) -> bool:
    base = getattr(sys.modules.get(module), name, None)
    return base is not None and isinstance(kind, type) and issubclass(kind, base)


def is_model(kind: Any) -> bool:
    """Return True for a model class of Pydantic 2."""
    return _is_subclass(kind, "pydantic.main", "BaseModel") and hasattr(kind, "model_fields")


def is_array(kind: Any) -> bool:
    """Return True for the class `numpy.ndarray` itself."""
    return kind is getattr(sys.modules.get("numpy"), "ndarray", NotImplemented)


def write(value: Any) -> Any:
    """Return a value as one that msgspec has; its `enc_hook`.

    Raises:
        TypeError: there is none.
    """
    kind = type(value)
    if is_model(kind):
        return value.model_dump(mode="json", by_alias=True, round_trip=True, warnings=False)
    if _is_subclass(kind, "numpy", "ndarray"):
        from libevrpc.encoding.typed import arrays

        return arrays.write(value)
    if _is_subclass(kind, "numpy", "generic") and type(value.item()) is not kind:
        return value.item()
    if isinstance(value, datetime):  # such as those of pandas and pendulum
        return datetime.isoformat(value)
    if isinstance(value, str):
        return str.__str__(value)
    if isinstance(value, int | float):
        return int(value) if isinstance(value, int) else float(value)
    if isinstance(value, Collection) and not isinstance(value, type):
        return dict(value) if isinstance(value, Mapping) else list(value)
    raise TypeError(with_article(kind.__name__))


def write_packed(value: Any) -> Any:
    """Return the same as `write`, with the data of an array as an extension of msgpack."""
    written = write(value)
    if _is_subclass(type(value), "numpy", "ndarray"):
        written["data"] = Ext(_ARRAY_DATA, written["data"])
    return written


def read_extension(code: int, data: memoryview) -> Any:
    """Return the value of one of msgpack's extensions; an `ext_hook`."""
    return bytearray(data) if code == _ARRAY_DATA else Ext(code, bytes(data))


def read(hint: Any, value: Any) -> Any:
    """Return a received value as the type of a hint that `check_hint` has let pass; a `dec_hook`.

    Raises:
        ValueError: it does not fit.
    """
    if hint is object:
        return value
    if is_model(hint):
        return _read_model(hint, value)
    from libevrpc.encoding.typed import arrays

    return arrays.read(hint, value)


def _read_model(model: Any, value: Any) -> Any:
    """Validate by the rules for JSON: a strict model takes a date as text only there."""
    try:
        return model.model_validate_json(json.dumps(value))
    except ValueError as exc:
        if not hasattr(exc, "errors"):
            raise
        first = exc.errors()[0]
        path = "".join(f"[{each}]" if type(each) is int else f".{each}" for each in first["loc"])
        raise ValueError(f"{first['msg']}{WITHIN}{path}") from None
