"""`Place`: what the annotations allow at one place within a value; and the types within a hint."""

from collections.abc import Iterable, Iterator, Mapping
from functools import cached_property, lru_cache
from types import GenericAlias, NoneType
from typing import Annotated, Any, ForwardRef, Literal, TypeVar, get_args, get_origin, is_protocol

from msgspec import NODEFAULT

from libevrpc.encoding.hints import UNIONS, Hint, marks_of, one_layer_less, origin_of
from libevrpc.encoding.typed.other_types import BYTES
from libevrpc.encoding.typed.own_types import conversion_of
from libevrpc.encoding.typed.records import KEPT_MAX, Field, Record, record_of, records_among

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
        elif isinstance(each, TypeVar):
            hints += each.__constraints__ or filter(None, [each.__bound__])
        elif origin is Literal:  # its arguments are values
            continue
        elif origin is not None:
            hints += (origin, *get_args(each))
        elif conversion := conversion_of(each):
            hints.append(conversion.sent_as)
        elif in_records and (record := record_of(each)) and (in_models or not record.is_pydantic):
            hints += (field.hint for field in record.fields.values())
            if record.extra not in (NODEFAULT, Any):
                hints.append(record.extra)


def identity_of(hint: Hint) -> tuple[int, ...]:
    """Return a key that is the same for hints with the same parts, as long as they are alive."""
    return id(origin_of(hint)), *map(id, get_args(hint))


def records_in(*hints: Hint) -> list[Record]:
    """Return the classes in these hints that are sent as their fields, at any depth."""
    return records_among(each for each in hints_in(*hints) if isinstance(each, type))


class Place:
    """What the annotations allow at one place within a value. Immutable; made by `place_of`.

    A place has several members if its hint is a union, or if it lies within a union of containers:
    an item of `list[int] | list[str]` has the members `int` and `str`.

    Attributes:
        members: the hints without `Annotated`, aliases and unions.
        marks: the further arguments of each `Annotated` among the hints.
        classes: of the members, without type arguments.
        is_any: a member is `Any` or `object`.
        is_open: that is so, or it is not known what the place takes.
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
        self.is_any = not self.classes.isdisjoint({Any, object})
        self.is_open = self.is_any or not self.classes or ForwardRef in self.classes
        self.records = {each.kind: each for each in records_among(self.members)}

    def declares(self, value: object) -> bool:
        """Return True if a value is an instance of one of the members, not counting `Any`."""
        return isinstance(value, self._bases)

    @cached_property
    def _bases(self) -> tuple[type, ...]:
        kinds = (e for e in self.classes - {Any, object} if not is_protocol(e))
        return tuple(dict if e in self.records and self.records[e].is_dict else e for e in kinds)

    def record_for(self, kind: type) -> Record | None:
        """Return the member that is this class or its nearest base; None if there is none."""
        for each in kind.__mro__:
            if each in self.records:
                return self.records[each]
        for each, record in self.records.items():  # `Page(...)` stands for a `Page[Item]`
            if getattr(each, "__pydantic_generic_metadata__", {}).get("origin") in kind.__mro__:
                return record
        return None

    def has_mark(self, name: str) -> bool:
        """Return True if it is annotated with the class of Pydantic that has this name."""
        kinds = (e if isinstance(e, type) else type(e) for e in (*self.classes, *self.marks))
        return any(each.__name__ == name and "pydantic" in each.__module__ for each in kinds)

    @property
    def has_alternatives(self) -> bool:
        """Whether it has several members other than None."""
        return len(self.members) - self.members.count(NoneType) > 1

    def item(self, index: int) -> Place:
        """Return the place of one item of an array."""
        return self._in_arrays.get(index) or self._in_arrays[...]

    def entry(self, key: object) -> Place:
        """Return the place of one value of a map, which may stand for an object."""
        return self._in_maps.get(key) or self._in_maps[...]

    @cached_property
    def items(self) -> Place:
        """The place that covers all items of an array. It has no members if no array is allowed."""
        return place_of(*(hint for each in self._in_arrays.values() for hint in each.hints))

    @cached_property
    def keys(self) -> Place:
        """The place of the keys of a map. It has no members if only objects are allowed."""
        return place_of(*(key for key, _ in self._mappings))

    @cached_property
    def _mappings(self) -> list[tuple[Hint, ...]]:
        """The hints of the keys and of the values of each member that is a mapping."""
        maps = (each for each in self.members if is_container(each, Mapping))
        return [(*get_args(each), Any, Any)[:2] for each in maps] + [(Any, Any)] * self.is_any

    @cached_property
    def _in_maps(self) -> dict[object, Place]:
        records = records_among(self.members)
        own: list[tuple[object, Hint]] = [
            (key, place.hints[0])
            for record in records
            for field, place in places_in(record)
            for key in {field.key, field.read_path[0]}
        ]
        others = [each.extra for each in records if each.extra is not NODEFAULT]
        return _by_key(own, [value for _, value in self._mappings], others)

    @cached_property
    def _in_arrays(self) -> dict[object, Place]:
        own: list[tuple[object, Hint]] = []
        every: list[Hint] = [Any] * self.is_any
        for member in self.members:
            arguments = get_args(member)
            if (record := record_of(member)) and record.is_array:
                first = 1 if record.tag else 0  # a Struct's tag comes before its fields
                own += enumerate((field.hint for field in record.fields.values()), first)
            elif origin_of(member) is tuple and arguments and ... not in arguments:
                own += enumerate(arguments)
            elif is_container(member, Iterable) and not is_container(member, Mapping):
                every.append(next(iter(arguments), Any))
        return _by_key(own, every, [])


def _by_key(
    own: list[tuple[object, Hint]], every: list[Hint], others: list[Hint]
) -> dict[object, Place]:
    """Return the place of each key that has its own hints, and under `...` that of all others."""
    hints: dict[object, list[Hint]] = {...: others}
    for key, hint in own:
        hints.setdefault(key, []).append(hint)
    return {key: place_of(*each, *every) for key, each in hints.items()}


def is_validator(mark: object) -> bool:
    """Return True for a mark with a function of the program, such as `AfterValidator(abs)`."""
    return hasattr(mark, "func")


def _classes_of(members: list[Hint]) -> frozenset[type]:
    classes: set[type] = set()
    for member in members:
        kind = origin_of(member)
        if kind is Literal:
            classes.update(map(type, get_args(member)))
        else:  # only Pydantic knows what a name in quotes stands for
            classes.add(kind if isinstance(kind, type) else ForwardRef)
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


def extras_of(record: Record) -> Place:
    """Return the place of the dict with a model's extra fields."""
    return place_of(GenericAlias(dict, (str, record.extra)))
