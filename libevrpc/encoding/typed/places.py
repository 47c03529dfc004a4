"""`Place`: what the annotations allow at one place within a value; and the types within a hint."""

from collections.abc import Iterable, Iterator, Mapping
from functools import cached_property, lru_cache
from types import NoneType
from typing import Annotated, Any, Final, Literal, NamedTuple, TypeVar, get_args, get_origin

from libevrpc.encoding.hints import UNIONS, Hint, marks_of, one_layer_less, origin_of
from libevrpc.encoding.typed.other_types import BYTES, Plain, is_model
from libevrpc.encoding.typed.own_types import conversion_of
from libevrpc.encoding.typed.records import (
    KEPT_MAX,
    Field,
    Record,
    literals_of,
    record_of,
    records_among,
)

IMPORT_IT = "define or import it at the top level of the module, not for a type checker alone"
"""The advice for an annotation that cannot be read."""


def hints_in(*given: Hint, in_models: bool = True, in_records: bool = True) -> Iterator[Hint]:
    """Yield hints and all hints within them, each once.

    Args:
        in_models: include those of the fields of Pydantic's classes.
        in_records: include those of any fields.
    """
    hints = list(given)
    seen = set()
    for each in hints:  # it grows, and keeps each hint alive, so that its id stays unique
        # A generic alias that contains itself makes a new, equal hint at each level.
        identity = identity_of(each)
        if identity in seen:
            continue
        seen.add(identity)
        yield each
        origin = get_origin(each)
        if (inner := one_layer_less(each)) is not each:
            hints.append(inner)
        elif origin is Literal:  # its arguments are values
            continue
        elif origin is not None:
            hints += (origin, *get_args(each))
        elif conversion := conversion_of(each):
            hints.append(conversion.sent_as)
        elif in_records and (record := record_of(each)) and (in_models or not record.is_pydantic):
            hints += (field.hint for field in record.fields.values())


def identity_of(hint: Hint) -> tuple[int, ...]:
    """Return a key that is the same for hints with the same parts, as long as they are alive."""
    return id(origin_of(hint)), *map(id, get_args(hint))


def records_in(*hints: Hint) -> list[Record]:
    """Return the classes in these hints that are sent as their fields, at any depth."""
    return records_among(each for each in hints_in(*hints) if isinstance(each, type))


@lru_cache(maxsize=KEPT_MAX)
def holds_records(field: Field) -> bool:
    """Return True if a field may hold an object that is sent as its fields."""
    return bool(records_in(field.hint))


class _Parts(NamedTuple):
    """The places of the items of an array, or of the values of a map.

    Attributes:
        by_key: those that have hints of their own, as in a `tuple[int, str]` or a TypedDict.
        others: that of all remaining keys or indexes.
    """

    by_key: dict[object, Place]
    others: Place

    @classmethod
    def of(cls, own: Iterable[tuple[object, Hint]], others: list[Hint]) -> _Parts:
        """Make the places from pairs of a key and a hint, and from the hints for every key."""
        hints: dict[object, list[Hint]] = {}
        for key, hint in own:
            hints.setdefault(key, []).append(hint)
        by_key = {key: place_of(*each, *others) for key, each in hints.items()}
        return cls(by_key, place_of(*others))

    def joined(self) -> Place:
        """Return the place that covers all of them."""
        hints: list[Hint] = []
        for place in (*self.by_key.values(), self.others):
            hints += place.hints
        return place_of(*hints)


class Place:
    """What the annotations allow at one place within a value. Immutable; made by `place_of`.

    A place has several members if its hint is a union, or if it lies within a union of containers:
    an item of `list[int] | list[str]` has the members `int` and `str`.

    Attributes:
        members: the hints without `Annotated`, aliases and unions.
        marks: the further arguments of each `Annotated` among the hints.
        classes: of the members, without type arguments.
        is_open: the place takes any value.
        records: the members that are sent as their fields, by class.
    """

    def __init__(self, hints: tuple[Hint, ...]) -> None:
        self.hints = hints
        self.members: list[Hint] = []
        self.marks: list[object] = []
        left = list(hints)
        for each in left:
            self.marks += marks_of(each)
            if (inner := one_layer_less(each)) is not each:
                left.append(inner)
            elif get_origin(each) in UNIONS:
                left += get_args(each)
            elif isinstance(each, TypeVar):
                left += each.__constraints__ or [each.__bound__ or Any]
            elif each is None:
                self.members.append(NoneType)
            else:
                self.members.append(each)
        self.classes = _classes_of(self.members)
        self.is_open = not self.classes or not self.classes.isdisjoint({Any, object})
        self.records = {each.kind: each for each in records_among(self.members)}

    # -- its members --------------------------------------------------------------------

    def declares(self, value: object) -> bool:
        """Return True if a value is an instance of one of the members."""
        return not self.classes.isdisjoint(type(value).__mro__)

    def record_for(self, kind: type) -> Record | None:
        """Return the member that is this class or its nearest base; None if there is none."""
        for each in kind.__mro__:
            if each in self.records:
                return self.records[each]
        for each, record in self.records.items():  # `Page(...)` stands for a `Page[Item]`
            if getattr(each, "__pydantic_generic_metadata__", {}).get("origin") in kind.__mro__:
                return record
        return None

    def records_for_data(self, data: Mapping[Plain, Plain]) -> list[Record]:
        """Return the members that a received map may be, as far as its tags show."""
        possible = []
        for record, tags in self._tags.items():
            if all(key not in data or data[key] in allowed for key, allowed in tags):
                possible.append(record)
        return possible

    def has_mark(self, name: str) -> bool:
        """Return True if it is annotated with the class of Pydantic that has this name."""
        for each in (*self.classes, *self.marks):
            kind = each if isinstance(each, type) else type(each)
            if kind.__name__ == name and "pydantic" in kind.__module__:
                return True
        return False

    @cached_property
    def takes_only_models(self) -> bool:
        """Whether its members are models or None, and no validator converts other values."""
        if not self.records or any(map(is_validator, self.marks)):
            return False
        return all(map(is_model, self.classes - {NoneType}))

    @cached_property
    def fields(self) -> list[Field]:
        """The fields of all its records."""
        fields: list[Field] = []
        for record in self.records.values():
            fields += record.fields.values()
        return fields

    @property
    def has_alternatives(self) -> bool:
        """Whether it has several members other than None."""
        return len(self.members) - self.members.count(NoneType) > 1

    @cached_property
    def is_ambiguous(self) -> bool:
        """Whether it has alternatives, unless all are classes with a `Literal` field."""
        if not self.has_alternatives:
            return False
        tagged = {record.kind for record, tags in self._tags.items() if tags}
        return not self.classes - {NoneType} <= tagged

    @cached_property
    def _tags(self) -> dict[Record, list[tuple[str, tuple[Plain, ...]]]]:
        """The keys that tell each record from the others, with the values that it allows there."""
        found: dict[Record, list[tuple[str, tuple[Plain, ...]]]] = {}
        for record in self.records.values():
            tags = found[record] = []
            if len(self.records) == 1:
                break
            if record.tag:
                key, tag = record.tag
                tags.append((key, (tag,)))
            for field in record.fields.values():
                if allowed := literals_of(field.hint):
                    tags.append((field.key, allowed))
        return found

    # -- the places within it -----------------------------------------------------------

    def item(self, index: int) -> Place:
        """Return the place of one item of an array."""
        by_index, others = self._in_arrays
        return by_index.get(index, others)

    def entry(self, key: object) -> Place:
        """Return the place of one value of a map."""
        by_key, others = self._in_maps
        return by_key.get(key, others)

    def field_or_entry(self, key: object) -> Place:
        """Return the place of one value of a dict, which may stand for an object."""
        return self._in_objects.by_key.get(key) or self.entry(key)

    @cached_property
    def items(self) -> Place:
        """The place that covers all items of an array. It has no members if no array is allowed."""
        return self._in_arrays.joined()

    @cached_property
    def entries(self) -> Place:
        """The place that covers all values of a map."""
        return self._in_maps.joined()

    @cached_property
    def keys(self) -> Place:
        """The place of the keys of a map. It has no members if only objects are allowed."""
        return place_of(*(key for key, _ in self._mappings))

    @cached_property
    def _mappings(self) -> list[tuple[Hint, Hint]]:
        """The hints of the keys and of the values of each member that is a mapping."""
        found = []
        for member in self.members:
            if is_container(member, Mapping):
                key, value, *_ = (*get_args(member), Any, Any)
                found.append((key, value))
        if self.is_open:
            found.append((Any, Any))
        return found

    @cached_property
    def _in_objects(self) -> _Parts:
        own = []
        for record in self.records.values():
            for field, place in places_in(record):
                own.append((field.read_path[0], place.hints[0]))
        return _Parts.of(own, [])

    @cached_property
    def _in_maps(self) -> _Parts:
        own: list[tuple[object, Hint]] = []
        for record in self.records.values():
            if record.is_dict:
                own += ((field.key, field.hint) for field in record.fields.values())
        return _Parts.of(own, [value for _, value in self._mappings])

    @cached_property
    def _in_arrays(self) -> _Parts:
        own: list[tuple[object, Hint]] = []
        others: list[Hint] = []
        if self.is_open:
            others.append(Any)
        for member in self.members:
            arguments = get_args(member)
            record = record_of(member)
            if record and record.is_array:
                first = 1 if record.tag else 0  # a Struct's tag comes before its fields
                own += enumerate((field.hint for field in record.fields.values()), first)
            elif origin_of(member) is tuple and arguments and ... not in arguments:
                own += enumerate(arguments)
            elif is_container(member, Iterable) and not is_container(member, Mapping):
                others.append(next(iter(arguments), Any))
        return _Parts.of(own, others)


def is_validator(mark: object) -> bool:
    """Return True for a mark with a function of the program, such as `AfterValidator(abs)`."""
    return hasattr(mark, "func")


def _classes_of(members: list[Hint]) -> frozenset[type]:
    classes: set[type] = set()
    for member in members:
        kind = origin_of(member)
        if kind is Literal:
            classes.update(map(type, get_args(member)))
        elif isinstance(kind, type):
            classes.add(kind)
        else:
            classes.add(object)
    return frozenset(classes)


def is_container(hint: Hint, base: type) -> bool:
    """Return True for a kind of `base` that is sent as its items, as a text or a record is not."""
    kind = origin_of(hint)
    if not isinstance(kind, type) or issubclass(kind, (str, *BYTES)):
        return False
    return issubclass(kind, base) and record_of(hint) is None


def place_of(*hints: Hint) -> Place:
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
    found = []
    for field in record.fields.values():
        hint = field.hint
        if field.marks:  # Pydantic has taken them out of the annotation
            hint = Annotated[hint, *field.marks]
        found.append((field, place_of(hint)))
    return found
