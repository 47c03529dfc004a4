"""The secrets of results, of which a proxy gets only the masks."""

import sys
from functools import cache
from typing import Any

from pydantic_core import PydanticSerializationUnexpectedValue

from libevrpc.encoding.typed.contents import objects_in
from libevrpc.encoding.typed.other_types import MASKS, Value, is_secret
from libevrpc.errors import UsageError


def is_secret_writer(function: object) -> bool:
    """Return True for the serializers with which Pydantic masks its secrets."""
    is_own = getattr(function, "__module__", "") == "pydantic.types"
    return is_own and getattr(function, "__name__", "").startswith("_serialize_secret")


def masked(secret: Value) -> str | None:
    """Return what Pydantic writes for a secret."""
    return None if secret is None else str(_checked(secret)).removeprefix("b'").removesuffix("'")


def revealed(secret: Value) -> Value:
    """Return what an argument has for a secret."""
    return None if secret is None else _checked(secret).get_secret_value()


def _checked(secret: Value) -> Value:
    if not is_secret(secret):  # A union then tries its next member.
        raise PydanticSerializationUnexpectedValue("Expected a secret")
    return secret


def lock_masks(result: Value) -> None:
    """Let each masked secret in a result refuse to be read. Its validators have run already."""
    for each in filter(is_secret, objects_in(result)):
        if not hasattr(each, "is_masked") and each.get_secret_value() in MASKS:
            each.__class__ = _masked_class(each.__class__)


@cache
def _masked_class(kind: Any) -> type:
    read = kind.get_secret_value

    def get_secret_value(self: Any) -> Any:
        # Pydantic reads the value also to compare, show or dump the secret, which must work.
        if sys._getframe(1).f_globals.get("__name__") == "pydantic.types":  # noqa: SLF001
            return read(self)
        text = "this secret came in a result, which has only its mask"
        raise UsageError(f"{text}; let the server return its get_secret_value() as a str")

    def reduce(self: Any) -> Any:
        return _locked, (kind, read(self))

    def equals(self: Any, other: object) -> bool:
        return isinstance(other, kind) and read(self) == read(other)

    methods = {"get_secret_value": get_secret_value, "__reduce__": reduce, "is_masked": True}
    methods |= {"__eq__": equals, "__hash__": kind.__hash__}
    return type(kind.__name__, (kind,), methods)


def _locked(kind: Any, mask: Value) -> Value:
    lock_masks(secret := kind(mask))
    return secret
