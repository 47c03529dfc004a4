"""Finds the member of a union without tags that gets the values of a sent one.

Pydantic prefers the member with the most fields set, then the most exact one, then the first (its
manual, "Unions", "Smart Mode"). That ranking is not repeated here. A choice is known if only one
member can take the values, or if all that can read them as they do in the sender's own union.
"""

from msgspec.structs import replace

from libevrpc.call.interface.format import Class, Field, Position, Service, Type
from libevrpc.call.interface.versions import (
    are_same,
    plain_class,
    read_fields,
    sent_fields,
    values_of,
)

Members = tuple[Service, list[Type]]


def partner_of(member: Type, sent: Members, read: Members, position: Position) -> Type | None:
    """Return the one of `read` that gets a member of `sent`; None: the values decide that."""
    record = plain_class(sent[0], member)
    written = sent_fields(record, position)
    values = _all_values(sent[0], member)

    def takers(service: Service, members: list[Type]) -> tuple[Service, dict[int, Type]]:
        """Return the members that may take the values, with only the fields that these reach."""
        kept, classes = {}, dict(service.classes)
        for index, each in enumerate(members):
            if values and (allowed := _all_values(service, each)) and not values & allowed:
                continue
            reader = plain_class(service, each)
            if not (record.fields and reader.fields and not reader.is_array):
                kept[index] = each
                continue
            reached = _reached(reader, written, position)
            absent = {field.name for field in reached.fields} - written.keys()
            lacks_field = absent and record.extra != "allow"  # An extra field may have any key.
            if (
                reader.code
                or each.code
                or not (lacks_field or _refuses(reached, written, position))
            ):
                kept[index] = replace(each, name=f"<{index}>")
                classes[f"<{index}>"] = reached
        return replace(service, classes=classes), kept

    (sender, own), (receiver, other) = takers(*sent), takers(*read)
    if len(other) <= 1:  # If none can take it, the member of the same name shows the reason.
        named = (each for each in read[1] if each.name == member.name)
        return read[1][min(other)] if other else next(named, None)
    pairs = list(zip(own.values(), other.values(), strict=False))
    if len(own) != len(other) or not are_same(sender, receiver, pairs, by_keys=True):
        return None
    return next((read[1][b] for a, b in zip(own, other, strict=True) if sent[1][a] is member), None)


def _all_values(service: Service, found: Type) -> set[object]:
    """Return the values of an enum or a `Literal`, unless it may send or take others too."""
    enum = service.enums[found.name] if found.kind == "enum" else None
    is_open = found.code or found.is_opaque or (enum and (enum.is_flag or enum.has_missing))
    return set() if is_open else set(values_of(service, found).values())


def _reached(reader: Class, written: dict[str, Field], position: Position) -> Class:
    """Return a class with its required fields and those that are sent, named by their keys."""
    fields = []
    for field, keys in read_fields(reader, position):
        if found := [key for key in keys if key in written] or keys[: field.required]:
            fields.append(Field(found[0], field.type, field.required, field.default))
    return replace(reader, fields=tuple(sorted(fields, key=lambda each: each.name)))


def _refuses(reached: Class, written: dict[str, Field], position: Position) -> bool:
    """Return True if a `Literal` or an unknown key makes a class refuse all values of another."""
    readers = {each.name: each for each in reached.fields}
    for key, own in written.items():
        is_sent = own.required or (position == "results" and position not in own.left_out_of)
        if (field := readers.get(key)) is None:
            if is_sent and reached.extra == "forbid":
                return True
        elif field.type.kind == own.type.kind == "literal" and (is_sent or field.required):
            has_code = field.type.code or own.type.code or own.type.is_opaque
            if not has_code and not any(each in field.type.values for each in own.type.values):
                return True
    return False
