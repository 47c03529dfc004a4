"""`Wording`: the message and `args` of an exception, without what only a subclass holds."""

import contextlib
import inspect
from collections.abc import Iterator
from dataclasses import asdict
from operator import methodcaller
from typing import Any

from libevrpc.call.exceptions.classes import attributes_of, make_with, parameters_of, passes_args
from libevrpc.call.exceptions.state import FieldValue, cut, is_plain, is_scalar, resolved
from libevrpc.encoding.typed.records import record_of

_MESSAGE_BYTES_MAX = 16 * 1024
"""Of a message that takes the place of `args`. It leaves room for the fields."""


class Wording:
    """What a caller may see of an exception.

    Args:
        kind: the declared class.
        fields: the values of its fields.
        arrived: the same as the caller gets them, which is without the fields of subclasses.
        unsent: other arguments that the texts may show, each with its value as annotated.

    Attributes:
        args: plain values and `FieldValue`s; None if the caller's constructor is to make them.
        message: what `str` is to return.
        summary: for the text of the error.
    """

    def __init__(
        self,
        kind: Any,
        exception: BaseException,
        fields: dict[str, Any],
        arrived: dict[str, Any],
        unsent: list[tuple[Any, Any]],
    ) -> None:
        raised: Any = type(exception)
        self._kind = kind
        self._exception = exception
        self._fields = fields
        self._arrived = arrived
        self._passes = passes_args(raised)
        self._has_own_init = raised.__init__ is not kind.__init__
        self._has_own_str = raised.__str__ is not kind.__str__
        self._is_record = bool(names_in(exception))
        listed = ", ".join(f"{name}={value!r}" for name, value in arrived.items())
        pairs = [(fields[name], arrived[name]) for name in fields] + unsent
        self._replacements = [texts for pair in pairs for texts in _narrowed(*pair)]
        if self._is_record and raised is not kind:
            self._replacements.insert(0, (repr(exception), f"{kind.__name__}({listed})"))

        public = self._public_args()
        is_whole = len(public) == len(exception.args)
        self.message = self._cleaned(str(exception) if is_whole else self._shown_with(public))
        self.args: list[Any] | None = self._sent_args(public)
        if not self.args and self.message and kind.__str__ is BaseException.__str__:
            self.message = cut(self.message, _MESSAGE_BYTES_MAX)
            self.args = [self.message]
        elif exception.args and not self.args:
            self.args = None
        unworded = not self._passes and raised.__str__ is BaseException.__str__
        self.summary = listed if unworded and (self._is_record or not is_whole) else self.message

    def scalar_args(self, has_parameters: bool) -> list[Any] | None:
        """Return the `args` for the JSON of the fields, which callers without a proxy can read."""
        if self.args is None or (self._is_record and has_parameters and not self._passes):
            return None
        if all(map(is_scalar, self.args)):
            return [_valid(each) if type(each) is str else each for each in self.args]
        return None if has_parameters else [_valid(cut(self.message, _MESSAGE_BYTES_MAX))]

    def explicit_message(self) -> str | None:
        """Return the message, unless it follows from `args`."""
        if self.args is None:
            return self.message or None
        raised: Any = type(self._exception)
        if raised.__str__ is KeyError.__str__ and self._has_own_str:
            return None  # as a LookupError, it only lacks the quotes around the key
        args = resolved(self.args, self._arrived)
        for builtin in (Exception, KeyError, OSError):
            if self._kind.__str__ is builtin.__str__ and self.message == str(builtin(*args)):
                return None
        return self.message

    def _public_args(self) -> list[Any]:
        """Return the items of `args` that are not a subclass's own."""
        exception = self._exception
        args = list(exception.args)
        if not self._passes and (self._has_own_init or self._is_record):
            # Python has kept all arguments of the constructor, whatever they were meant for.
            return [each for each in args if self._field_of(each) or self._is_message(each)]
        if not self._has_own_init:
            return args
        if not (self._has_own_str or self._is_record or parameters_of(self._kind)):
            return args  # the subclass has made them its message, and its base takes any `args`
        attributes = attributes_of(exception)
        own = [each for name, each in attributes.items() if not hasattr(self._kind, name)]
        # The first one is the message, even if the subclass keeps it as an attribute too.
        first = 0 if self._has_own_str or self._is_record else 1
        return args[:first] + [
            each for each in args[first:] if self._field_of(each) or not _is_among(each, own)
        ]

    def _is_message(self, argument: object) -> bool:
        """Return True if an argument that a subclass has not passed on serves as its message."""
        exception = self._exception
        if self._has_own_str or self._is_record:
            return False
        if len(exception.args) == 1 and not inspect.isfunction(self._kind.__init__):
            return True
        return any(getattr(exception, name, ...) is argument for name in ("message", "msg"))

    def _field_of(self, value: object) -> str:
        return next((name for name, each in self._fields.items() if each is value), "")

    def _shown_with(self, args: list[Any]) -> str:
        """Return the message that the exception would have with these `args`."""
        exception = self._exception
        if self._has_own_str:
            return str(exception)
        with contextlib.suppress(Exception):  # its `__str__` may need the other arguments
            return str(make_with(type(exception), attributes_of(exception) | {"args": args}))
        return ""

    def _sent_args(self, public: list[Any]) -> list[Any]:
        """Return `args` as they are sent. A value that may be private must be in the message."""
        if self._has_own_init and parameters_of(self._kind):
            public = [
                each for each in public if self._field_of(each) or self._text_in_message(each)
            ]
            are_open = False
        elif self._is_record:
            are_open = False
        elif self._passes and not self._has_own_init:
            are_open = True  # the declared class has chosen them
        else:
            are_open = all(map(is_scalar, self._exception.args))
        return [self._sent(each, are_open, len(public)) for each in public]

    def _sent(self, value: Any, is_open: bool, count: int) -> Any:
        """Return one of `count` items of `args` as it is sent."""
        if name := self._field_of(value):
            is_copied = is_scalar(value) and (self._passes or not self._is_record)
            return value if is_copied else FieldValue(name)
        shown = self._text_in_message(value)
        if is_plain(value) and (is_open or shown is not None):
            return self._cleaned(value) if type(value) is str else value
        if shown is None:
            return f"<{type(value).__name__}>"
        return cut(shown, _MESSAGE_BYTES_MAX // count)

    def _text_in_message(self, value: object) -> str | None:
        for show in (repr, str):
            with contextlib.suppress(Exception):  # such as a row whose session has ended
                if (text := self._cleaned(show(value))) in self.message:
                    return text
        return None

    def _cleaned(self, text: str) -> str:
        for private, public in self._replacements:
            # In the text of a tuple or a KeyError, a string has been quoted once more.
            text = text.replace(private, public).replace(_quoted(private), _quoted(public))
        return text


def names_in(value: object) -> list[str]:
    """Return the fields of a dataclass, a Struct, a model or an object of attrs; else nothing."""
    record = record_of(type(value))
    return list(record.fields) if record and not isinstance(value, tuple) else []


def _narrowed(value: Any, arrived: Any) -> Iterator[tuple[str, str]]:
    """Yield the text of each part of a value that arrives with fewer fields, and its text then."""
    parts: list[tuple[Any, Any]] = []
    if names := names_in(arrived):
        if type(value) is not type(arrived) or _excludes_fields(arrived):
            yield from _texts_of(value, arrived)
        parts = [(getattr(value, name, None), getattr(arrived, name, None)) for name in names]
    elif isinstance(value, dict) and isinstance(arrived, dict):
        if len(value) > len(arrived):  # a TypedDict
            yield from _texts_of(value, arrived)
        keys = arrived if arrived.keys() <= value.keys() else value  # keys may be converted
        parts = list(zip(map(value.get, keys), arrived.values(), strict=False))
    elif isinstance(arrived, dict) and len(names_in(value)) > len(arrived):
        yield from _texts_of(value, arrived)
    elif isinstance(arrived, set | frozenset):  # its order does not pair the items
        kinds = set(map(type, arrived))
        yield from (
            (repr(each), "...") for each in value if names_in(each) and type(each) not in kinds
        )
    elif isinstance(arrived, list | tuple) and hasattr(value, "__len__"):
        parts = list(zip(value, arrived, strict=False))
    for part, arrived_part in parts:
        if not is_scalar(part):
            yield from _narrowed(part, arrived_part)


def _excludes_fields(value: Any) -> bool:
    record = record_of(type(value))
    return record is not None and any(each.is_excluded for each in record.fields.values())


def _texts_of(value: Any, arrived: Any) -> Iterator[tuple[str, str]]:
    """Yield the texts that list the fields of a value, each with that of the arrived value."""
    yield repr(value), repr(arrived)
    for dump in (methodcaller("model_dump_json"), methodcaller("model_dump"), asdict, vars):
        with contextlib.suppress(Exception):  # the classes have no such dump
            if (text := str(dump(value))) != "{}":
                yield text, str(dump(arrived))
    show = type(value).__str__
    is_generated = getattr(show, "__module__", "").startswith("pydantic")
    if (is_generated or show is type(arrived).__str__) and str(value) not in ("", repr(value)):
        yield str(value), str(arrived)


def _is_among(value: object, others: list[Any]) -> bool:
    return any(
        each is value or (type(each) is type(value) is int and each == value) for each in others
    )


def _quoted(text: str) -> str:
    return repr(f'"{text}')[2:-1]


def _valid(text: str) -> str:
    """Return a text without the surrogates that a file's name may have, which msgspec refuses."""
    return text.encode(errors="replace").decode()
