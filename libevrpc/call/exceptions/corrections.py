"""Give a received exception the message and the values that its own class cannot reproduce."""

from __future__ import annotations

from enum import Enum
from functools import lru_cache
from typing import Any

from libevrpc.call.exceptions.classes import attributes_of, blank

MISSING: Any = ...
"""In place of the value of an attribute that an exception does not have, or must not have."""
CORRECTIONS = "__corrections__"
"""The attribute in which an object of a `correctable` class has its `differences`."""
_MESSAGE = "str()"


def is_same(one: Any, other: Any) -> bool:
    """Return True for equal values, and for two objects of a class that cannot compare them."""
    kind: Any = type(one)
    try:
        if one is other or (kind.__eq__ is object.__eq__ and kind is type(other)):
            return one is other or not isinstance(one, Enum | type)
        return bool(one == other)
    except Exception:  # noqa: BLE001 - such as numpy's arrays
        return False


def differences(made: Exception, wanted: dict[str, Any], message: str | None) -> dict[str, Any]:
    """Return those of the attributes and the message that an exception does not have."""
    wrong = {}
    for name, value in (wanted if message is None else wanted | {_MESSAGE: message}).items():
        try:
            found = str(made) if name == _MESSAGE else getattr(made, name)
        except Exception:  # noqa: BLE001 - it may need an attribute that was not sent
            found = MISSING
        if not is_same(found, value):
            wrong[name] = value
    return wrong


@lru_cache(maxsize=1024)
def correctable(kind: Any) -> type[Exception]:
    """Return a subclass of the same name whose objects prefer their `CORRECTIONS`.

    An object cannot override the `__str__` or a property of its class.
    """

    def get(self: Exception, name: str) -> Any:
        corrections = object.__getattribute__(self, "__dict__").get(CORRECTIONS, {})
        if name not in corrections or name.startswith("__"):
            # Dataclasses are equal only if this attribute is.
            return kind if name == "__class__" else kind.__getattribute__(self, name)
        if corrections[name] is MISSING:
            raise AttributeError(f"{kind.__name__}.{name} was not sent, because it is no field")
        return corrections[name]

    def show(self: Exception) -> Any:
        corrections = vars(self).get(CORRECTIONS, {})
        return corrections[_MESSAGE] if _MESSAGE in corrections else kind.__str__(self)

    def reduce(self: Exception) -> tuple[Any, ...]:  # pickle cannot find this class by its name
        return _restore, (kind, self.args, attributes_of(self), vars(self).get(CORRECTIONS, {}))

    members = {"__getattribute__": get, "__str__": show, "__reduce__": reduce}
    names = {"__module__": kind.__module__, "__qualname__": kind.__qualname__}
    return type(kind.__name__, (kind,), members | names)


def _restore(
    kind: type, args: tuple[Any, ...], attributes: dict[str, Any], corrections: dict[str, Any]
) -> Exception:
    made = blank(correctable(kind))
    for name, value in (attributes | {"args": args, CORRECTIONS: corrections}).items():
        object.__setattr__(made, name, value)
    return made
