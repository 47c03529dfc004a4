"""Lets a model read its own JSON although it has aliases for only one direction."""

from libevrpc.encoding.typed.contents import put
from libevrpc.encoding.typed.other_types import Plain
from libevrpc.encoding.typed.places import Place, places_in
from libevrpc.encoding.typed.records import Record


def move_keys(data: Plain, place: Place) -> None:
    """Move each field from where its model writes it to where the model reads it.

    With an alias for one direction only, the field would otherwise silently take its default.
    """
    if not isinstance(data, dict | list):
        return
    objects = []
    for record in place.records_for_data(data if isinstance(data, dict) else {}):
        if record.is_root_model:
            [(_, root)] = places_in(record)
            move_keys(data, root)
        elif not record.is_array:
            objects.append(record)
    if isinstance(data, list):
        for index, item in enumerate(data):
            move_keys(item, place.item(index))
    elif objects:
        _move_fields(data, min(objects, key=lambda each: len(data.keys() ^ each.written_keys)))
    else:
        for key, entry in data.items():
            move_keys(entry, place.entry(key))


def _move_fields(data: dict[Plain, Plain], record: Record) -> None:
    # All are taken out first, since one field may be read where another is written.
    taken = []
    for field, place in places_in(record):
        if field.key in data:
            taken.append((field, place, data.pop(field.key)))
    for field, place, part in taken:
        move_keys(part, place)
        put(data, field.read_path, part)
