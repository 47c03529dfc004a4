"""The stored form of interfaces, and its reader.

Whatever can change the outcome of a comparison needs a new `FORMAT`. The reader refuses a key that
it does not know, since ignoring one could let a breaking change pass.
"""

from collections.abc import Container, Iterable
from typing import Any, Final, Literal

import msgspec
from msgspec import UNSET

FORMAT: Final = 2
"""It adds declared keys. Services without one are written in format 1, since `describe` compares
the texts of servers that may be of different releases."""
Position = Literal["requests", "results"]
FACTORY: Final = "<factory>"
UNSTATED: Final = "<...>"
"""In place of a default that a factory makes, and of the `...` that a declaration may have."""
HIDDEN: Final = "<hidden>"
"""In place of a value that may be a secret. It equals any value, so its changes go unnoticed."""
ONLY_IN_RESULTS: Final = "field(init=False)"
"""The `code` of a field outside of Pydantic's parts that a caller cannot set."""
FIELDS_KEY: Final = "<fields>"
"""The only key of a default that is an object of a class. It holds the fields by their names."""
UNREADABLE: Final = "unreadable"
"""The kind of an annotation that could not be looked up. It equals no type, not even itself."""
_PART_COUNTS = {"list": 1, "set": 1, "dict": 2}
_DEPTH_MAX = 64


class _Part(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """A part of an interface. What has its default is not stored."""


class Type(_Part, frozen=True):
    """An annotation.

    Attributes:
        kind: a scalar such as "int" or "UUID"; "any", "list", "set", "tuple", "dict", "ndarray",
            "literal", "union", "enum" or "class"; or "other" for a type that only Pydantic knows.
        name: the key of a class or an enum in its service, or the name of another type.
        parts: the type arguments, or the members of a union.
        values: of a `Literal`, all of one type; the dtypes that an array may have.
        limits: its constraints, and the options of Pydantic that apply to it.
        code: the kinds of the program's functions that see its values, such as "AfterValidator".
        by_pydantic: Pydantic sends it, and in another form than msgspec would.
        is_opaque: the annotation does not show its form, as with a serializer.
    """

    kind: str
    name: str = ""
    parts: tuple[Type, ...] = ()
    values: tuple[Any, ...] = ()
    limits: dict[str, Any] = {}
    code: tuple[str, ...] = ()
    by_pydantic: bool = False
    is_opaque: bool = False


class Field(_Part, frozen=True):
    """A field of a class or of an exception, a parameter, or the tag of a Struct.

    Attributes:
        alias: the key under which a result has it; empty: its name.
        reads: the keys under which it is read, if they differ from that one.
        default: in JSON's types; UNSET if it has none, although it may not be required.
        left_out_of: where a sender leaves it out if it has its default, or in a model if unset.
        role: a computed field is only in results, and an excluded one is never in them.
    """

    name: str
    type: Type
    required: bool = False
    default: Any = UNSET
    alias: str = ""
    reads: tuple[str, ...] = ()
    left_out_of: tuple[Position, ...] = ()
    role: Literal["", "computed", "excluded"] = ""


class Class(_Part, frozen=True):
    """A class that is sent as its fields. The last three attributes are as in `Type`.

    Attributes:
        extra: what it does with a field that it does not know.
    """

    fields: tuple[Field, ...] = ()
    is_array: bool = False
    extra: Literal["ignore", "forbid", "allow"] = "ignore"
    limits: dict[str, Any] = {}
    code: tuple[str, ...] = ()
    is_opaque: bool = False


class Enum(_Part, frozen=True):
    """An enum.

    Attributes:
        members: their values, by their names.
        has_missing: its `_missing_` may accept other values.
        fallback: the member that `_missing_` returns for a value that is like none of them.
    """

    members: dict[str, Any] = {}
    is_flag: bool = False
    has_missing: bool = False
    fallback: str = ""


class Method(_Part, frozen=True):
    """A method. It takes a stream if it has an `item`."""

    result: Type
    parameters: tuple[Field, ...] = ()
    item: Type | None = None
    streams_results: bool = False


class Error(_Part, frozen=True):
    """A declared exception, with the names of those of its `bases` that are declared too."""

    status: str
    fields: tuple[Field, ...] = ()
    bases: tuple[str, ...] = ()


class Service(_Part, frozen=True):
    """One version of a service.

    Attributes:
        kind: "undescribed" is a typed service of a server that sends no interface.
        digest: of the definitions of a service of any other kind than "typed", without its key.
        key, spill: as declared; empty: it has no key.
    """

    name: str
    kind: Literal["typed", "protobuf", "plain", "undescribed"] = "typed"
    digest: str = ""
    methods: dict[str, Method] = {}
    errors: dict[str, Error] = {}
    classes: dict[str, Class] = {}
    enums: dict[str, Enum] = {}
    key: str = ""
    spill: bool = False

    def shown_key(self) -> str:
        """Return the key as a program declares it."""
        return f'key="{self.key}"' + ", spill=True" * self.spill if self.key else "no key"


class _Interface(_Part, frozen=True):
    format: int
    services: tuple[Service, ...]


def write_interface(services: Iterable[Service]) -> Any:
    """Return services in JSON's types. Their order does not depend on that in which they come."""
    ordered = sorted(services, key=lambda each: (each.name, msgspec.json.encode(each)))
    number = FORMAT if any(each.key for each in ordered) else 1
    return msgspec.to_builtins(_Interface(number, tuple(ordered)))


def read_interface(data: Any) -> tuple[Service, ...]:
    """Return the services that `write_interface` has written.

    Raises:
        ValueError: the data is damaged, or has a newer format.
    """
    number = data.get("format") if isinstance(data, dict) else None
    if type(number) is int and number > FORMAT:
        text = f"it has format {number}, and this release reads format {FORMAT}; upgrade libevrpc"
        raise ValueError(text)
    try:
        # Unlike `convert`, this also refuses what is no JSON, such as half of a surrogate pair.
        interface = msgspec.json.decode(msgspec.json.encode(data), type=_Interface)
        if interface.format < 1:
            raise ValueError(f"there is no format {interface.format}")
        for service in interface.services:
            for each in _types_in(service):
                _check(each, service, 0)
    except (ValueError, RecursionError) as exc:
        raise ValueError(f"it is damaged: {exc}") from None
    return interface.services


def _types_in(service: Service) -> Iterable[Type]:
    for method in service.methods.values():
        yield from filter(None, (method.result, method.item))
        yield from (field.type for field in method.parameters)
    owners: list[Class | Error] = [*service.classes.values(), *service.errors.values()]
    for owner in owners:
        yield from (field.type for field in owner.fields)


def _check(checked: Type, service: Service, depth: int) -> None:
    """Raise ValueError for a type that a comparison could not follow."""
    if depth > _DEPTH_MAX:
        raise ValueError("its types are nested too deeply")
    defined: dict[str, Container[str]] = {"class": service.classes, "enum": service.enums}
    if checked.kind in defined and checked.name not in defined[checked.kind]:
        raise ValueError(f"{service.name} lacks the {checked.kind} {checked.name!r}")
    if len(checked.parts) != _PART_COUNTS.get(checked.kind, len(checked.parts)):
        raise ValueError(f"a {checked.kind} of {service.name} has {len(checked.parts)} parts")
    for part in checked.parts:
        _check(part, service, depth + 1)
