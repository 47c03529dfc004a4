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
_ERRORS_READ_MAX = 1000
"""Pydantic makes a dict of each of its errors if the first one is asked for."""
WITHIN = "\0"
"""Separates, in the text of a hook's error, the problem from its path within the value."""


def _is_subclass(kind: Any, module: str, name: str) -> bool:
    base = getattr(sys.modules.get(module), name, None)
    return base is not None and isinstance(kind, type) and issubclass(kind, base)


def is_model(kind: Any) -> bool:
    """Return True for a model class of Pydantic 2."""
    return _is_subclass(kind, "pydantic.main", "BaseModel") and hasattr(kind, "model_fields")


def open_variables(kind: Any) -> tuple[Any, ...]:
    """Return the type variables of a generic model, which Python's substitution does not reach."""
    return tuple(kind.__pydantic_generic_metadata__["parameters"]) if is_model(kind) else ()


def is_array(kind: Any) -> bool:
    """Return True for the class `numpy.ndarray` itself."""
    return kind is getattr(sys.modules.get("numpy"), "ndarray", NotImplemented)


def write(value: Any, *, packed: bool = False, as_given: Collection[type] = ()) -> Any:
    """Return a value as one that msgspec has; its `enc_hook`.

    Args:
        packed: it is written as msgpack.
        as_given: models that leave out the defaults that were not set, so that the receiver has the
            same `model_fields_set`, by which a partial update is read.

    Raises:
        TypeError: there is none.
    """
    kind = type(value)
    if is_model(kind):
        unset = _unset_fields(value) if kind in as_given else None
        return value.model_dump(
            mode="json", by_alias=True, round_trip=True, warnings=False, exclude=unset
        )
    if _is_subclass(kind, "numpy", "ndarray"):
        from libevrpc.encoding.typed import arrays

        written = arrays.write(value)
        return written | {"data": Ext(_ARRAY_DATA, written["data"])} if packed else written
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


def _unset_fields(model: Any) -> set[str]:
    """Return the fields that still have a constant default. A factory may make another value."""
    return {
        name
        for name, each in type(model).model_fields.items()
        if name not in model.model_fields_set
        and each.default_factory is None
        and getattr(model, name, NotImplemented) == each.default
    }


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
        count = exc.error_count()  # type: ignore[attr-defined]
        if count > _ERRORS_READ_MAX:
            raise ValueError(f"{count} values in it are wrong or missing") from None
        first = exc.errors(include_url=False, include_context=False, include_input=False)[0]
        path = "".join(f"[{each}]" if type(each) is int else f".{each}" for each in first["loc"])
        more = f" (and {count - 1} more)" if count > 1 else ""
        raise ValueError(f"{first['msg']}{more}{WITHIN}{path}") from None
