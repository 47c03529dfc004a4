"""Make a stand-in for a received exception whose class cannot show what was sent.

An object cannot override the `__str__` or a property of its class, nor hide a default there.
"""

from functools import lru_cache
from typing import Any

from libevrpc.call.exceptions.classes import attributes_of, make_with

_MESSAGE = "__message__"


def stand_in(
    kind: type, attributes: dict[str, Any], message: str, hidden: frozenset[str]
) -> Exception:
    """Return an object of a subclass of the same name, which lacks the `hidden` members."""
    return make_with(_subclass_of(kind, hidden), attributes | {_MESSAGE: message})


class _Hidden:
    """Hides a member of a base class. An object's own attribute of that name takes precedence."""

    def __init__(self, name: str) -> None:
        self._name = name

    def __get__(self, instance: object, owner: type) -> Any:
        raise AttributeError(f"{owner.__name__}.{self._name} was not sent; annotate it to send it")


@lru_cache(maxsize=1024)
def _subclass_of(kind: Any, hidden: frozenset[str]) -> type[Exception]:
    def reduce(self: Exception) -> tuple[Any, ...]:  # pickle cannot find this class by its name
        return stand_in, (kind, attributes_of(self) | {"args": self.args}, str(self), hidden)

    members: dict[str, Any] = {
        "__class__": kind,  # dataclasses are equal only if this attribute is
        "__module__": kind.__module__,
        "__qualname__": kind.__qualname__,
        "__reduce__": reduce,
        "__str__": lambda self: vars(self).get(_MESSAGE) or kind.__str__(self),
    }
    return type(kind.__name__, (kind,), members | {name: _Hidden(name) for name in hidden})
