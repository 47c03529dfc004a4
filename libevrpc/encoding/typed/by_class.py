"""Writes those objects without an annotation whose own class says how they are sent."""

from collections.abc import Iterator

from libevrpc.encoding.typed.builder import form_if_any
from libevrpc.encoding.typed.other_types import Value, has_pydantic, is_model
from libevrpc.encoding.typed.records import record_of
from libevrpc.encoding.typed.writing import Writing, Written, to_builtins


def write_by_class(value: Value, how: Writing) -> Written | None:
    """Return an object as `write_untyped` does; None if its class has no rules for that."""
    kind = type(value)
    record = record_of(kind)
    if record is None:  # It may be a scalar that only Pydantic knows, such as an IP address.
        if isinstance(value, Iterator | type) or not has_pydantic():
            return None
        from libevrpc.encoding.typed.models import arguments

        return arguments.write_scalar(value)
    # Under `Any`, a dataclass of Pydantic is sent like other dataclasses.
    if is_model(kind) or (record.is_pydantic and how.by_name):
        from libevrpc.encoding.typed.models import arguments, results

        if how.is_result:
            return results.writer_of(kind).write(value, Writing(how.is_json, is_result=True))
        return arguments.write_model(value, record, how)
    if how.by_name and (form := form_if_any(kind)):  # Its receiver probably has the same class.
        return Written(to_builtins(form.checked(value, how), how.is_json))
    return None
