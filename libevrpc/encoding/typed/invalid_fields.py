"""Finds all invalid fields of a refused request, and lists them for `RpcError.details`.

msgspec stops at the first one. So the message is split into its parts, and each is read alone.
"""

import json
from collections.abc import Iterator
from typing import Any

import msgspec

from libevrpc.encoding.typed.containers import ArrayForm, MapForm, UnionForm
from libevrpc.encoding.typed.forms import Form
from libevrpc.encoding.typed.problems import (
    MISSING,
    PROBLEM_CHARACTERS_MAX,
    REFUSALS,
    UnfitError,
    path_of,
    unfit_for,
)
from libevrpc.encoding.typed.record_form import RecordForm
from libevrpc.encoding.typed.writing import Reading

FIELDS_KEY = "invalid-fields"
CUT_KEY = "invalid-fields-cut"
LIST_BYTES_MAX = 4096
"""gRPC's peers may refuse trailers above 8 KiB (PROTOCOL-HTTP2), and the text is among them."""
READ_BYTES_MAX = 256 * 1024
"""Any caller can cause a search, so it ends when it has read this much. Each level reads anew."""
_PART_BYTES = 64
"""Each part and each problem counts as so many further bytes."""
_DEPTH_MAX = 16


def details_of(
    found: list[UnfitError], name: str, prefix: str, is_cut: bool = False
) -> dict[str, str]:
    """Return the details that list some errors. In each path, `name` replaces the `prefix`."""
    entries: list[str] = []
    room = LIST_BYTES_MAX - 1
    for path, problem in (each for error in found for each in error.all_problems()):
        field = (name + path.removeprefix(prefix)).removeprefix(".")
        text = json.dumps({"field": field, "problem": problem[:PROBLEM_CHARACTERS_MAX]})
        room -= len(text) + 2
        entries += [text] * (room >= 0)
    is_cut = is_cut or room < 0 or any(each.is_cut for each in found)
    return {FIELDS_KEY: f"[{', '.join(entries)}]"} | ({CUT_KEY: "true"} if is_cut else {})


class Search:
    """One search for the invalid fields of a message.

    Args:
        first: the error with which its reading has ended.
    """

    def __init__(self, first: UnfitError, how: Reading) -> None:
        self._first = first
        self._how = how
        self._decode = msgspec.json.decode if how.is_json else msgspec.msgpack.decode
        self._bytes_left = READ_BYTES_MAX
        self._is_cut = False

    def details(self, form: Form, message: Any, name: str, prefix: str) -> dict[str, str]:
        """Return the details of the error; see `details_of`."""
        self._is_cut = len(message) > READ_BYTES_MAX
        found = [] if self._is_cut else list(self._in_parts(form, message, ()))
        if all(each.problem != self._first.problem for each in found):
            found.insert(0, self._first)  # It may concern a container or a key, and not a part.
        return details_of(found, name, prefix, self._is_cut)

    def _in_parts(
        self, form: Form, message: Any, place: tuple[object, ...]
    ) -> Iterator[UnfitError]:
        """Yield the errors in the parts of a value that is known to be invalid."""
        try:
            parts = list(self._split(form, message))
        except ValueError, RecursionError:  # It is no container of the annotated kind.
            return
        for key, part, value in parts:
            self._bytes_left -= len(value) + _PART_BYTES
            if self._bytes_left < 0 or len(place) >= _DEPTH_MAX:
                self._is_cut = True
                return
            if part is None:
                yield UnfitError(value).within(*place, key)
            elif error := self._error_of(part, value, (*place, key)):
                self._bytes_left -= len(error.listed) * _PART_BYTES
                yield from list(self._in_parts(part, value, (*place, key))) or [error]

    def _error_of(self, form: Form, message: Any, place: tuple[object, ...]) -> UnfitError | None:
        """Read one part, unless the first error is that of Pydantic for it."""
        if self._first.part_path == path_of(place):  # The program's validators need not run again.
            return self._first
        try:
            form.decode(message, self._how)
        except REFUSALS as exc:
            return unfit_for(exc).within(*place)
        except Exception:  # noqa: BLE001 - a validator's own fault must not hide the refusal
            self._is_cut = True
        return None

    def _split(self, form: Form, message: Any) -> Iterator[tuple[object, Form | None, Any]]:
        """Yield key, form and bytes of each part, or key, None and problem of a wrong key."""
        if isinstance(form, UnionForm):
            members = [each for each in form.parts if type(None) not in each.classes]
            form = members[0] if len(members) == 1 else form
        if isinstance(form, RecordForm) and not form.record.is_array:
            given = self._decode(message, type=dict[str, msgspec.Raw])
            for field, part in zip(form.fields, form.parts, strict=False):
                if field.key in given:
                    yield field.key, part, given.pop(field.key)
                elif field.required:
                    yield field.key, None, MISSING
            for key in given if form.record.forbids_unknown else ():
                if key not in form.record.tag_map():
                    yield key, None, f"Object contains unknown field `{key}`"  # as msgspec words it
        elif isinstance(form, MapForm):
            for key, value in self._decode(message, type=dict[Any, msgspec.Raw]).items():
                yield key, form.parts[1], value
        elif isinstance(form, ArrayForm):
            items = self._decode(message, type=list[msgspec.Raw])[: READ_BYTES_MAX // _PART_BYTES]
            yield from form.paired(items)
