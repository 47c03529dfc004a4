"""`register_type`: classes that typed services send as a value of another type."""

import sys
from collections.abc import Callable
from typing import Any, NamedTuple

from libevrpc.encoding.hints import Hint
from libevrpc.encoding.typed.problems import REFUSALS, UnfitError, unsendable
from libevrpc.errors import UsageError

_FIXED_MODULES = ("builtins", "datetime", "decimal", "uuid")
"""Every service of a process relies on the forms of the types in these modules."""


class Conversion(NamedTuple):
    """The arguments of `register_type`."""

    sent_as: Hint
    encode: Callable[[Any], Any]
    decode: Callable[[Any], Any]

    def encoded(self, value: object) -> object:
        """Return what is sent for an instance; raise UnfitError if `encode` fails."""
        try:
            return self.encode(value)
        except Exception as exc:
            raise unsendable(f"{type(exc).__name__}: {exc}") from exc

    def decoded(self, value: object) -> object:
        """Return the instance for a received value; raise UnfitError if `decode` refuses it."""
        try:
            return self.decode(value)
        except REFUSALS as exc:
            raise UnfitError(f"{type(exc).__name__}: {exc}") from exc


REGISTERED: dict[type, Conversion] = {}


def register_type[Own](
    kind: type[Own], *, sent_as: Any, encode: Callable[[Own], Any], decode: Callable[[Any], Own]
) -> None:
    """Let typed services carry a class of your own; see docs/reference/types.md.

    Call it in servers and clients before they use the service, usually in the module that declares
    the service.

    Args:
        kind: the class.
        sent_as: the annotation of what travels in its place, such as `str` or `tuple[int, str]`.
        encode: turns an instance into a value of that annotation.
        decode: turns the received value, which has been validated, into an instance. It refuses
            the value with a `ValueError`, whose text the caller gets.

    Raises:
        UsageError: `kind` is no class or is a built-in type, or a function is not callable.
    """
    if not all((isinstance(kind, type), callable(encode), callable(decode))):
        raise UsageError("register_type takes a class, and functions for encode and decode")
    if kind.__module__ in _FIXED_MODULES and kind not in (complex, range, slice):
        raise UsageError(f"the form of {kind.__name__} cannot be changed; register a subclass")
    REGISTERED[kind] = Conversion(sent_as, encode, decode)


def _path_class() -> Any:
    """Return `PurePath`; an empty tuple if the program has not imported it, and so has no paths."""
    return getattr(sys.modules.get("pathlib"), "PurePath", ())


def conversion_of(kind: Hint) -> Conversion | None:
    """Return the conversion of exactly this class, which is registered or is a kind of path."""
    if not isinstance(kind, type):
        return None
    if kind not in REGISTERED and issubclass(kind, _path_class()):
        return Conversion(str, str, kind)
    return REGISTERED.get(kind)


def conversion_for(value: object) -> Conversion | None:
    """Return the conversion of a value's class, or of the nearest base class that has one."""
    if not (REGISTERED or isinstance(value, _path_class())):
        return None
    for base in type(value).__mro__:
        if base in REGISTERED:
            return REGISTERED[base]
    return conversion_of(type(value))
