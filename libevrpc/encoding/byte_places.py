"""Finds the places where type hints declare bytes, and converts the values there. Pure.

JSON has no bytes, and a text does not show whether it is base64, so only a hint can decide. Unlike
`conversion`, this module takes any hint, and neither checks nor changes any other value.
"""

import dataclasses
from collections.abc import AsyncIterable, Callable, Iterable, Mapping
from functools import lru_cache
from types import NoneType, UnionType
from typing import Annotated, Any, Union, get_args, get_origin, get_type_hints, is_typeddict

from libevrpc.encoding.base64_text import BYTES
from libevrpc.encoding.hints import hint_or
from libevrpc.errors import ProtocolError

_NO_TEXT = (NoneType, bool, int, float)
"""Beside these members of a union, a text or a container still has only one meaning."""


@dataclasses.dataclass(slots=True, eq=False)
class BytePlaces:
    """The places of bytes in a value. Immutable once made.

    Attributes:
        whole: the value itself is bytes.
        keys: the keys of the map are bytes.
        parts: the places within items, by index or name; None: that item has none.
        rest: the places within all other items.
    """

    whole: bool = False
    keys: bool = False
    parts: dict[Any, BytePlaces | None] = dataclasses.field(default_factory=dict)
    rest: BytePlaces | None = None

    def converted(self, value: Any, convert: Callable[[Any], Any]) -> Any:
        """Return a copy of `value` with `convert` applied at each place.

        Raises:
            ProtocolError: `convert` has raised it; the text names the place.
        """
        if self.whole:
            return convert(value)
        if isinstance(value, list | tuple):
            return [self._item(index, each, convert) for index, each in enumerate(value)]
        if isinstance(value, dict):
            made = {
                convert(key) if self.keys else key: self._item(key, each, convert)
                for key, each in value.items()
            }
            if len(made) < len(value):
                raise ProtocolError("two keys stand for the same bytes")
            return made
        return value

    def _item(self, key: Any, value: Any, convert: Callable[[Any], Any]) -> Any:
        places = self.parts.get(key, self.rest)
        try:
            return value if places is None else places.converted(value, convert)
        except ProtocolError as exc:
            raise ProtocolError(f"{key!r:.60}: {exc}") from None
        except RecursionError:
            raise ProtocolError("values are nested too deeply") from None


def places_of(hint: Any) -> BytePlaces | None:
    """Return the places of bytes in values of a type hint; None if it declares none."""
    seen: dict[int, tuple[Any, BytePlaces]] = {}
    places = _places(hint, seen)
    return places if any(each.whole for _, each in seen.values()) else None


places_in_class: Callable[[type], BytePlaces | None] = lru_cache(maxsize=1024)(places_of)
"""`places_of` with a cache, which other hints cannot use: some have no hash."""


def _places(hint: Any, seen: dict[int, tuple[Any, BytePlaces]]) -> BytePlaces:
    """Read a hint. `seen` ends recursive types, and holds each hint so that its id stays unique."""
    if id(hint) in seen:
        return seen[id(hint)][1]
    kind, args = get_origin(hint) or hint, get_args(hint)
    if kind is Annotated:
        return _places(args[0], seen)
    if kind in (Union, UnionType):
        members = [bytes if each in BYTES else each for each in args if each not in _NO_TEXT]
        alike = members and all(each == members[0] for each in members)
        return _places(members[0] if alike else Any, seen)
    for name in ("__supertype__", "__value__"):  # of a NewType, and of a `type` statement
        try:
            return _places(getattr(hint, name), seen)
        except AttributeError, NameError:
            pass
    places = BytePlaces(whole=kind in BYTES)
    seen[id(hint)] = hint, places
    if not isinstance(kind, type):
        return places
    if parts := _parts(kind, args):
        places.parts = {key: _places(each, seen) for key, each in parts.items()}
    elif issubclass(kind, Mapping) and len(args) == 2:
        places.keys, places.rest = _places(args[0], seen).whole, _places(args[1], seen)
    elif issubclass(kind, Iterable | AsyncIterable) and args:
        places.rest = _places(args[0], seen)
    return places


def _parts(kind: type, args: tuple[Any, ...]) -> dict[Any, Any]:
    """Return the hints of a type whose items each have their own, by index or name."""
    if kind is tuple:
        return {} if ... in args else dict(enumerate(args))
    if dataclasses.is_dataclass(kind):
        names = {
            each.metadata.get("gob", each.name): each.name for each in dataclasses.fields(kind)
        }
        return {sent: hint_or(kind, name, None) for sent, name in names.items()}
    try:
        hints = get_type_hints(kind)
    except NameError, AttributeError, TypeError, SyntaxError:  # imported for a type checker only
        return {}
    if issubclass(kind, tuple):  # a NamedTuple
        return dict(enumerate(hints.values()))
    return hints if is_typeddict(kind) else {}
