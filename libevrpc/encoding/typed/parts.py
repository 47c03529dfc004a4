"""Finds the types that a hint consists of, and what it allows at each place within a value."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from functools import cached_property, lru_cache
from types import NoneType
from typing import Annotated, Any, Final, Literal, TypeVar, get_args, get_origin

from libevrpc.encoding.hints import UNIONS, bare, one_layer_less
from libevrpc.encoding.typed.other_types import is_model
from libevrpc.encoding.typed.own_types import conversion_of
from libevrpc.encoding.typed.records import KEPT_MAX, Field, Record, record_of

IMPORT_IT = "define or import it at the top level of the module, not for a type checker alone"
"""The advice for an annotation that cannot be read."""


def hints_in(*given: Any, in_models: bool = True, in_records: bool = True) -> Iterator[Any]:
    """Yield hints and all hints within them, each once.

    Args:
        in_models: include those of the fields of Pydantic's classes.
        in_records: include those of any fields.
    """
    hints, seen = list(given), set()
    for each in hints:  # it grows, and keeps each hint alive, so that its id stays unique
        # A generic alias that contains itself makes a new, equal hint at each level.
        identity = (id(get_origin(each) or each), *map(id, get_args(each)))
        if identity in seen:
            continue
        seen.add(identity)
        yield each
        origin = get_origin(each)
        if (inner := one_layer_less(each)) is not each:
            hints.append(inner)
        elif origin is not None:
            hints += () if origin is Literal else (origin, *get_args(each))
        elif conversion := conversion_of(each):
            hints.append(conversion.sent_as)
        elif in_records and (record := record_of(each)) and (in_models or not record.is_pydantic):
            hints += (field.hint for field in record.fields.values())


def records_in(*hints: Any) -> list[Record]:
    """Return the classes in these hints that are sent as their fields, at any depth."""
    classes = (each for each in hints_in(*hints) if isinstance(each, type))
    return list(filter(None, map(record_of, classes)))


class Place:
    """What the annotations allow at one place within a value. Immutable; made by `place_of`.

    A place has several members if its hint is a union, or if it lies within a union of containers.

    Attributes:
        members: the hints without `Annotated`, aliases and unions.
        marks: the further arguments of each `Annotated` among the hints.
        classes: of the members, without type arguments.
        is_open: the place takes any value.
        records: the members that are sent as their fields, by class.
    """

    def __init__(self, hints: tuple[Any, ...]) -> None:
        self.members: list[Any] = []
        self.hints = hints
        self.marks: list[Any] = []
        left = list(hints)
        for each in left:
            self.marks += get_args(each)[1:] if get_origin(each) is Annotated else ()
            if (inner := one_layer_less(each)) is not each:
                left.append(inner)
            elif get_origin(each) in UNIONS:
                left += get_args(each)
            elif isinstance(each, TypeVar):
                left += each.__constraints__ or [each.__bound__ or Any]
            else:
                self.members.append(NoneType if each is None else each)
        self.classes = frozenset(kind for each in self.members for kind in _classes_of(each))
        self.is_open = not self.classes or not self.classes.isdisjoint({Any, object})
        self.records = {each.kind: each for each in filter(None, map(record_of, self.members))}

    def record_for(self, kind: type) -> Record | None:
        """Return the member that is this class or its nearest base; None if there is none."""
        for each in kind.__mro__:
            if each in self.records:
                return self.records[each]
        for each, record in self.records.items():  # `Page(...)` stands for a `Page[Item]`
            if getattr(each, "__pydantic_generic_metadata__", {}).get("origin") in kind.__mro__:
                return record
        return None

    def records_for_data(self, data: Mapping[Any, Any]) -> list[Record]:
        """Return the members that a received map may be, as far as its tags show."""
        return [
            record
            for record, tags in self._tags
            if all(key not in data or data[key] in allowed for key, allowed in tags)
        ]

    def at(self, key: Any, in_map: bool) -> Place:
        """Return the place of one item of an array, or of one value of a map."""
        own, others = self._in_maps if in_map else self._in_arrays
        return own.get(key, others)

    def of_key(self, key: Any) -> Place:
        """Return the place of a value in a dict, which may stand for an object."""
        return self._fields.get(key) or self.at(key, True)

    def has_mark(self, name: str) -> bool:
        """Return True if it is annotated with the class of Pydantic that has this name."""
        classes = (*self.classes, *(m if isinstance(m, type) else type(m) for m in self.marks))
        return any(each.__name__ == name and "pydantic" in each.__module__ for each in classes)

    @cached_property
    def takes_only_models(self) -> bool:
        """Whether its members are models or None, and no validator converts other values."""
        is_converted = any(hasattr(each, "func") for each in self.marks)
        return (
            bool(self.records)
            and not is_converted
            and all(map(is_model, self.classes - {NoneType}))
        )

    @cached_property
    def is_ambiguous(self) -> bool:
        """Whether it has several members, unless all are classes with a `Literal` field."""
        tagged = {record.kind for record, tags in self._tags if tags}
        members = [each for each in self.members if each is not NoneType]
        return len(members) > 1 and not self.classes - {NoneType} <= tagged

    @cached_property
    def _fields(self) -> dict[Any, Place]:
        fields = (each for record in self.records.values() for each in places_in(record))
        own = [(field.read_path[0], hint) for field, place in fields for hint in place.hints]
        return _places(own, [])[0]

    @cached_property
    def items(self) -> Place:
        """The place that covers all items of an array."""
        own, others = self._in_arrays
        return _joined([*own.values(), others]) if own else others

    @cached_property
    def entries(self) -> Place:
        """The place that covers all values of a map."""
        own, others = self._in_maps
        return _joined([*own.values(), others]) if own else others

    @cached_property
    def keys(self) -> Place:
        """The place of the keys of a map."""
        return place_of(*(each[0] for each in self._mappings))

    @cached_property
    def _tags(self) -> list[tuple[Record, list[tuple[str, tuple[Any, ...]]]]]:
        found = []
        for record in self.records.values():
            tags: list[tuple[str, tuple[Any, ...]]]
            tags = [(record.tag[0], (record.tag[1],))] if record.tag else []
            tags += [(each.key, literals_of(each.hint)) for each in record.fields.values()]
            found.append((record, [each for each in tags if each[1] and len(self.records) > 1]))
        return found

    @cached_property
    def _mappings(self) -> list[tuple[Any, ...]]:
        mappings = (each for each in self.members if _is_container(each, Mapping))
        return [(*get_args(each), Any, Any) for each in mappings] + [(Any, Any)] * self.is_open

    @cached_property
    def _in_maps(self) -> tuple[dict[Any, Place], Place]:
        dicts = (each for each in self.records.values() if each.is_dict)
        own = [(field.key, field.hint) for each in dicts for field in each.fields.values()]
        return _places(own, [each[1] for each in self._mappings])

    @cached_property
    def _in_arrays(self) -> tuple[dict[Any, Place], Place]:
        own: list[tuple[Any, Any]] = []
        others: list[Any] = [Any] * self.is_open
        for each in self.members:
            arguments, record = get_args(each), record_of(each)
            if record and record.is_array:
                own += enumerate((field.hint for field in record.fields.values()), bool(record.tag))
            elif get_origin(each) is tuple and arguments and ... not in arguments:
                own += enumerate(arguments)
            elif _is_container(each, Iterable) and not _is_container(each, Mapping):
                others.append(arguments[0] if arguments else Any)
        return _places(own, others)


def _places(own: list[tuple[Any, Any]], others: list[Any]) -> tuple[dict[Any, Place], Place]:
    """Return the places of the parts that have hints of their own, and that of all other parts."""
    by_key: dict[Any, list[Any]] = {}
    for key, hint in own:
        by_key.setdefault(key, []).append(hint)
    return {key: place_of(*hints, *others) for key, hints in by_key.items()}, place_of(*others)


def _joined(places: list[Place]) -> Place:
    return place_of(*(hint for place in places for hint in place.hints))


def _classes_of(hint: Any) -> Iterable[type]:
    kind = get_origin(hint) or hint
    if kind is Literal:
        return map(type, get_args(hint))
    return [kind if isinstance(kind, type) else object]


def _is_container(hint: Any, base: type) -> bool:
    kind = get_origin(hint) or hint
    if not isinstance(kind, type) or issubclass(kind, str | bytes | bytearray | memoryview):
        return False
    return issubclass(kind, base) and record_of(hint) is None


def literals_of(hint: Any) -> tuple[Any, ...]:
    """Return the values of a `Literal` as they are sent; nothing for any other hint."""
    given = get_args(bare(hint)) if get_origin(bare(hint)) is Literal else ()
    return tuple(getattr(each, "value", each) for each in given)


def place_of(*hints: Any) -> Place:
    """Return the place that allows each of these hints. Without a hint, it allows any value."""
    try:
        return _kept_place(tuple(dict.fromkeys(hints)))
    except TypeError:  # a hint has no hash
        return Place(hints)


_kept_place = lru_cache(maxsize=KEPT_MAX)(Place)
ANYWHERE: Final = place_of(Any)


@lru_cache(maxsize=KEPT_MAX)
def places_in(record: Record) -> list[tuple[Field, Place]]:
    """Return each field of a record with its place."""
    return [
        (each, place_of(Annotated[each.hint, *each.marks] if each.marks else each.hint))
        for each in record.fields.values()
    ]
