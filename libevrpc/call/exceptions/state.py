"""`ErrorState`: what a declared exception has beside its fields, and how that is written.

No annotation describes these values, so each one that JSON lacks is written as `{tag: value}`.
"""

import json
import math
from base64 import b64decode, b64encode
from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Any
from uuid import UUID

from libevrpc.errors import Errno, RpcError


@dataclass(frozen=True, slots=True)
class FieldValue:
    """An item of `args` that is the value of a field, and so arrives with the type of that."""

    name: str


def resolved(args: list[Any], fields: dict[str, Any]) -> list[Any]:
    """Return `args` with values in place of the references to fields."""
    return [fields.get(each.name) if type(each) is FieldValue else each for each in args]


_FORMS: dict[type, tuple[str, Callable[[Any], Any], Callable[[Any], Any]]] = {
    FieldValue: ("field", lambda each: each.name, lambda name: FieldValue(str(name))),
    tuple: ("tuple", list, tuple),
    set: ("set", list, set),
    frozenset: ("frozenset", list, frozenset),
    dict: ("dict", lambda each: list(map(list, each.items())), dict),
    float: ("float", str, float),
    bytes: ("bytes", lambda each: b64encode(each).decode(), b64decode),
    Decimal: ("decimal", str, Decimal),
    UUID: ("uuid", str, UUID),
    type(Path()): ("path", str, Path),
    datetime: ("datetime", str, datetime.fromisoformat),
    date: ("date", str, date.fromisoformat),
    time: ("time", str, time.fromisoformat),
    timedelta: (
        "microseconds",
        lambda each: each // timedelta.resolution,
        lambda count: timedelta(microseconds=count),
    ),
}
"""The tag of each type, and the functions that write and read its values."""
_READERS = {tag: read for tag, _, read in _FORMS.values()}


def is_scalar(value: object) -> bool:
    """Return True for a value that JSON has, other than a collection."""
    if type(value) is float:
        return math.isfinite(value)
    return type(value) in (str, int, bool, type(None))


def is_plain(value: object) -> bool:
    """Return True for a value that arrives with its type although it has no annotation."""
    try:
        _write(value)
    except KeyError, RecursionError:
        return False
    return True


def _write(value: Any) -> Any:
    if is_scalar(value):
        return value
    if type(value) is list:
        return [_write(each) for each in value]
    tag, write, _ = _FORMS[type(value)]
    return {tag: _write(write(value))}


def _read(value: Any) -> Any:
    if type(value) is dict:
        [(tag, written)] = value.items()
        return _READERS[tag](_read(written))
    return [_read(each) for each in value] if type(value) is list else value


def cut(message: str, bytes_max: int) -> str:
    """Return a message, shortened and marked so if its JSON would be longer than `bytes_max`."""
    kept = message[: max(bytes_max, 0)]
    while kept and len(json.dumps(kept)) > bytes_max:
        kept = kept[: len(kept) * 3 // 4]
    return message if kept == message else f"{kept}..."


@dataclass(slots=True)
class ErrorState:
    """What the receiver's class would not make of the fields by itself.

    Attributes:
        attributes: the values of the `builtin_attributes`.
        missing: the attributes that are not sent, and to which the class would give another value.
    """

    message: str | None = None
    args: list[Any] | None = None
    attributes: dict[str, Any] = field(default_factory=dict)
    missing: list[str] = field(default_factory=list)

    def write(self, bytes_max: int, message: str) -> str:
        """Return it as JSON in ASCII, or nothing if it is empty.

        If it is longer than `bytes_max`, the exception's `message` takes the place of its values.
        """
        if len(text := self._json()) <= bytes_max:
            return text
        missing = [*self.missing, *self.attributes]
        return ErrorState._json(ErrorState(cut(message, bytes_max), missing=missing))

    def _json(self) -> str:
        parts = {
            "message": self.message,
            "args": _write(self.args),
            "attributes": {name: _write(each) for name, each in self.attributes.items()} or None,
            "missing": self.missing or None,
        }
        given = {name: each for name, each in parts.items() if each is not None}
        return json.dumps(given, separators=(",", ":")) if given else ""

    @classmethod
    def read(cls, text: str, known: Collection[str]) -> ErrorState:
        """Read what `write` has returned; attributes that are not `known` are ignored.

        Raises:
            RpcError: 2002, it is malformed.
        """
        try:
            given = json.loads(text)
            attributes = given.get("attributes", {})
            return cls(
                str(given["message"]) if "message" in given else None,
                list(map(_read, given["args"])) if "args" in given else None,
                {name: _read(each) for name, each in attributes.items() if name in known},
                [name for name in given.get("missing", ()) if not name.startswith("__")],
            )
        except Exception as exc:  # noqa: BLE001 - each reader has errors of its own
            text = f"the state of a declared exception is malformed: {type(exc).__name__}"
            raise RpcError.from_errno(Errno.BAD_RESPONSE, text) from None
