"""Reaches the contents of a value without its annotation: fields, inner objects and map entries."""

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Final

from libevrpc.encoding.typed.other_types import SCALARS, Plain, Value
from libevrpc.encoding.typed.records import KeyPath, record_of
from libevrpc.native import accelerated

COLLECTIONS: Final = (list, tuple, set, frozenset, deque)
"""The built-in classes that are sent as arrays."""


def held(value: Value, name: str, otherwise: object) -> Value:
    """Return a field of an object, without the warning that Pydantic gives for a deprecated one."""
    if hasattr(value, "__pydantic_fields_set__") and name in value.__dict__:
        return value.__dict__[name]
    return getattr(value, name, otherwise)


@accelerated
def are_whole(values: list[Value], kind: type, names: tuple[str, ...]) -> bool:
    """Return True if objects have exactly this class, and these names in their own `__dict__`."""
    is_exact = {kind}.issuperset(map(type, values))
    return is_exact and all(name in each.__dict__ for name in names for each in values)


def objects_in(value: Value) -> Iterator[Value]:
    """Yield a value, and once each part of it that is no built-in scalar."""
    left = [value]
    seen = {id(value)}
    for each in left:  # the list grows, and keeps each object alive, so that its id stays unique
        yield each
        for part in _parts_of(each):
            if type(part) not in SCALARS and id(part) not in seen:
                seen.add(id(part))
                left.append(part)


def _parts_of(value: Value) -> Iterable[Value]:
    if isinstance(value, COLLECTIONS):
        return value
    if isinstance(value, Mapping):
        return [*value, *value.values()]
    if record := record_of(type(value)):
        fields = [held(value, name, None) for name in record.fields]
        return [*fields, getattr(value, "model_extra", None)]
    return ()


def holds(value: Value, test: Callable[[Value], bool]) -> bool:
    """Return True if one of the `objects_in` a value passes a test."""
    return any(map(test, objects_in(value)))


def is_iterator(value: object) -> bool:
    """Return True for an object that can be read only once, such as a generator."""
    return isinstance(value, Iterator)


def put(data: Plain, path: KeyPath, value: Plain) -> None:
    """Store a value in a map, at a key or at the end of an `AliasPath`."""
    key: Plain = path[0]
    rest = path[1:]
    if isinstance(key, int):  # a list grows until it has the index, which may be negative
        length = max(key + 1, -key)
        data += [None] * (length - len(data))
    if not rest:
        data[key] = value
        return
    kind = list if isinstance(rest[0], int) else dict
    if not isinstance(data[key] if isinstance(data, list) else data.get(key), kind):
        data[key] = kind()
    put(data[key], rest, value)
