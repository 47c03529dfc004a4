"""One declared class of exceptions: how its objects are sent, and made again by the receiver."""

import contextlib
import json
import re
from collections.abc import Mapping
from enum import Enum
from typing import Any, ClassVar, get_origin

import msgspec

from libevrpc.call.exceptions.classes import (
    attributes_of,
    builtin_attributes,
    make_with,
    parameters_of,
    passes_args,
    set_attributes,
)
from libevrpc.call.exceptions.keys import (
    CODES,
    FIELDS_KEY,
    MEMBERS_KEY,
    NAME_KEY,
    OLD_MEMBERS_KEY,
    STATE_KEY,
)
from libevrpc.call.exceptions.stand_in import stand_in
from libevrpc.call.exceptions.state import ErrorState, FieldValue, is_plain, resolved
from libevrpc.call.exceptions.wording import Wording, names_in
from libevrpc.encoding.hints import UnreadableHintError, annotations_of, hint_of
from libevrpc.encoding.typed.builder import check_hint
from libevrpc.encoding.typed.codec import OLD_MARKS, Codec
from libevrpc.encoding.typed.places import IMPORT_IT
from libevrpc.encoding.typed.writing import JSON
from libevrpc.errors import (
    Errno,
    EvrpcError,
    RpcError,
    StatusCode,
    UsageError,
)
from libevrpc.observe.failures import get_logger

log = get_logger("libevrpc.call.declared_errors")

FIELDS_BYTES_MAX = 32 * 1024
"""Half of the default of `header_bytes_max`, above which a client ends the connection."""
_MISSING = object()
_NOT_ASCII = re.compile(r"[^\x00-\x7e]+")


class DeclaredError:
    """One class of exceptions. Immutable, any thread.

    Attributes:
        hints: of its fields, which are its annotations and the parameters of its `__init__`.
        codec: of a Struct with these fields and `args`, each of which may be missing.

    Raises:
        UsageError: its objects cannot be carried.
    """

    def __init__(self, kind: Any, code: Any) -> None:
        if not (isinstance(kind, type) and issubclass(kind, Exception)):
            raise UsageError(f"errors: {kind!r} is no class of exceptions")
        if issubclass(kind, EvrpcError | StopIteration | StopAsyncIteration) or kind is Exception:
            raise UsageError(f"errors: {kind.__name__} has a meaning of its own; declare another")
        if code not in CODES:
            names = ", ".join(each.name for each in CODES)
            raise UsageError(f"errors: the status of {kind.__name__} must be one of {names}")
        self.kind = kind
        self.name = kind.__name__
        self.code = StatusCode(code)
        self._parameters = parameters_of(kind)
        try:
            self.hints = _hints_of(kind, self._parameters)
            for hint in self.hints.values():
                check_hint(hint)
        except UnreadableHintError as exc:
            raise UsageError(f"errors: {self.name}: {exc}; {IMPORT_IT}") from None
        except UsageError as exc:
            raise UsageError(f"errors: {self.name}: {exc}") from None
        fields = [(*each, msgspec.UNSET) for each in ({"args": list[Any]} | self.hints).items()]
        self.codec = Codec(msgspec.defstruct(self.name, fields), self.name, Errno.BAD_RESPONSE)
        self._builtin = builtin_attributes(kind)
        self._untyped = {name for name, hint in self.hints.items() if hint is Any}

    def sent(self, exception: BaseException) -> RpcError:
        """Return the error that carries an exception."""
        fields = {name: getattr(exception, name) for name in self.hints if hasattr(exception, name)}
        text, note = self._encode(fields)
        arrived = self._decode(text, note)
        # JSON gives a field without an annotation another type if it is a date, for example.
        untyped = {
            name: each
            for name, each in fields.items()
            if name in self._untyped
            and is_plain(each)
            and each != arrived[name]
            and len(text) < FIELDS_BYTES_MAX // 8
        }
        arrived |= untyped
        wording = Wording(self.kind, exception, fields, arrived, self._unsent_records(exception))
        if (args := wording.scalar_args(bool(self._parameters))) is not None:
            text, note = self._encode(fields | {"args": args})
            arrived["args"] = args
        size = len(text) + len(note)
        if size > FIELDS_BYTES_MAX:
            text = f"the fields of {self.name} have {size} bytes, limit {FIELDS_BYTES_MAX}"
            raise RpcError.from_errno(Errno.BAD_RESPONSE, text)
        state = ErrorState(message=wording.explicit_message(), attributes=untyped)
        # Without `args`, the receiver takes those of the constructor; see `_construct`.
        usual = [FieldValue(each) for each in self._parameters] if args is None else args
        if wording.args != usual or (args is None and passes_args(self.kind)):
            state.args = wording.args
        with contextlib.suppress(RpcError):  # a caller without a proxy does not make the exception
            self._add_attributes(exception, arrived, state)
        details = {NAME_KEY: json.dumps(self.name)[1:-1], FIELDS_KEY: text}
        if note:
            details[MEMBERS_KEY] = note
        if written := state.write(FIELDS_BYTES_MAX - size, wording.message):
            details[STATE_KEY] = written
        text = f"{self.name}: {wording.summary}".removesuffix(": ")
        return RpcError(self.code, text, details=details)

    def _encode(self, fields: dict[str, Any]) -> tuple[str, str]:
        """Return the JSON of fields and that of the names of their unions' members, in ASCII."""
        message, names = self.codec.named_result(fields, JSON)
        text = _NOT_ASCII.sub(lambda found: json.dumps(found[0])[1:-1], message.decode())
        return text, json.dumps(names, separators=(",", ":")) if names else ""

    def _decode(self, text: str, note: str) -> dict[str, Any]:
        try:
            names = msgspec.json.decode(note or "[]", type=list[tuple[list[Any], str]])
        except ValueError as exc:
            raise RpcError.from_errno(Errno.BAD_RESPONSE, f"{MEMBERS_KEY}: {exc}") from None
        sent = msgspec.structs.asdict(self.codec.decode(text.encode(errors="replace"), JSON, names))
        return {name: value for name, value in sent.items() if value is not msgspec.UNSET}

    def _unsent_records(self, exception: BaseException) -> list[tuple[Any, Any]]:
        """Return the subclass objects of parameters that are not kept, each also as annotated."""
        held = filter(names_in, (*exception.args, *attributes_of(exception).values()))
        pairs = []
        for value in held:
            for name, hint in self.hints.items():
                if hint in type(value).__mro__[1:] and not hasattr(exception, name):
                    with contextlib.suppress(RpcError):  # it need not be valid, as it is not sent
                        pairs.append((value, self._decode(*self._encode({name: value}))[name]))
        return pairs

    def _add_attributes(
        self, exception: BaseException, arrived: dict[str, Any], state: ErrorState
    ) -> None:
        """Add the values of builtin attributes, and name others that the receiver would get wrong.

        Those values must not leave the server, so only the server can compare them.
        """
        others = {}
        for name, value in attributes_of(exception).items():
            if name in self._builtin and is_plain(value):
                state.attributes[name] = value
            elif name not in arrived:
                others[name] = value
        if others:
            trial = self._construct(arrived, state)
            state.missing = [name for name in _differences(trial, others) if hasattr(trial, name)]

    def received(self, details: Mapping[str, str]) -> Exception:
        """Return the exception that the details of an error describe.

        Raises:
            RpcError: 2002, they do not fit.
        """
        if OLD_MEMBERS_KEY in details:
            raise RpcError.from_errno(Errno.BAD_RESPONSE, f"{self.name}: {OLD_MARKS}server")
        fields = self._decode(details.get(FIELDS_KEY, "{}"), details.get(MEMBERS_KEY, ""))
        state = ErrorState.read(details.get(STATE_KEY, "{}"), {*self._builtin, *self._untyped})
        fields |= {name: each for name, each in state.attributes.items() if name in self._untyped}
        made = self._construct(fields, state)
        fields.pop("args", None)
        wrong = _differences(made, fields | dict.fromkeys(state.missing, _MISSING))
        if not wrong and state.message in (None, _message_of(made)):
            return made
        kept = {name: each for name, each in attributes_of(made).items() if name not in wrong}
        attributes = kept | fields | {"args": made.args}
        try:
            return stand_in(type(made), attributes, state.message or "", frozenset(wrong))
        except Exception:  # noqa: BLE001 - its `__init_subclass__` may refuse
            log.warning("%s differs from the server's in %s", self.name, wrong or "its message")
            return made

    def _construct(self, fields: dict[str, Any], state: ErrorState) -> Exception:
        values = state.attributes | fields
        if state.args is not None:
            values["args"] = resolved(state.args, fields)
        given = {key: fields[key] for key in self._parameters if key in fields}
        try:  # the constructor may compute further attributes
            made = self.kind(**given) if self._parameters else self.kind(*values.get("args", ()))
        except Exception:  # noqa: BLE001 - it needs what the exception does not keep
            made = make_with(self.kind, {})
        values.setdefault("args", made.args or given.values())  # as a dataclass has them
        set_attributes(made, values)
        for name in attributes_of(made).keys() & state.missing:
            with contextlib.suppress(AttributeError, TypeError):
                object.__delattr__(made, name)
        return made


def _message_of(exception: Exception) -> str | None:
    try:
        return str(exception)
    except Exception:  # noqa: BLE001 - it may need an attribute that was not sent
        return None


def _differences(exception: Exception, wanted: dict[str, Any]) -> list[str]:
    """Return the names of the attributes that do not have the wanted values."""
    return [name for name, value in wanted.items() if not _has_value(exception, name, value)]


def _has_value(exception: Exception, name: str, value: Any) -> bool:
    kind: Any = type(value)
    try:
        found = getattr(exception, name, _MISSING)
        if kind.__eq__ is object.__eq__ and not isinstance(value, Enum | type):
            return type(found) is kind  # such as two locks, which are never equal
        return found is value or bool(found == value)
    except Exception:  # noqa: BLE001 - a property, or the comparison of arrays
        return False


def _hints_of(kind: type, parameters: list[str]) -> dict[str, Any]:
    names = [name for each in reversed(kind.__mro__) for name in annotations_of(each)]
    hints = {name: hint_of(kind, name) for name in names}
    for name in parameters:
        if name not in hints:
            hints[name] = hint_of(kind.__init__, name, Any)  # type: ignore[misc]
    return {
        name: hint
        for name, hint in hints.items()
        if not name.startswith("_") and name != "args" and ClassVar not in (hint, get_origin(hint))
    }
