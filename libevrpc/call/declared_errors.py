"""The exceptions that a typed service declares: they travel as an `RpcError` with their fields."""

from __future__ import annotations

import contextlib
import inspect
import json
import math
from collections.abc import Iterable, Mapping
from typing import Any, ClassVar, get_origin

import msgspec

from libevrpc.encoding.hints import UnreadableHintError, annotations_of, hint_of, signature_of
from libevrpc.encoding.typed.codec import JSON, Codec
from libevrpc.encoding.typed.parts import IMPORT_IT, check_hint
from libevrpc.errors import Errno, EvrpcError, RpcError, StatusCode, UsageError
from libevrpc.observe.failures import get_logger

log = get_logger(__name__)

NAME_KEY, FIELDS_KEY = "error-type", "error-fields"
"""The keys in `RpcError.details`. The fields are a JSON object in ASCII, as gRPC's trailers are."""
FIELDS_BYTES_MAX = 32 * 1024
"""Half of the default of `header_bytes_max`, above which a client ends the connection."""
_CODES = (
    StatusCode.FAILED_PRECONDITION,
    StatusCode.INVALID_ARGUMENT,
    StatusCode.NOT_FOUND,
    StatusCode.ALREADY_EXISTS,
    StatusCode.PERMISSION_DENIED,
    StatusCode.ABORTED,
    StatusCode.OUT_OF_RANGE,
)
"""The statuses that no balancer counts against a server, and after which no call is repeated."""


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
        if code not in _CODES:
            names = ", ".join(each.name for each in _CODES)
            raise UsageError(f"errors: the status of {kind.__name__} must be one of {names}")
        self.kind, self.name, self.code = kind, kind.__name__, StatusCode(code)
        self._parameters = _parameters_of(kind)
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

    def sent(self, exception: BaseException) -> RpcError:
        """Return the error that carries an exception."""
        fields = {name: getattr(exception, name) for name in self.hints if hasattr(exception, name)}
        shown = str(exception)
        # The `args` of a dataclass, or of a subclass with its own constructor, may hold values that
        # the declared class does not name. They are not sent; the client's constructor makes them.
        extends = self._parameters and type(exception).__init__ is not self.kind.__init__
        if extends or hasattr(exception, "__dataclass_fields__"):
            if type(exception).__str__ is BaseException.__str__:
                shown = ", ".join(f"{name}={value!r}" for name, value in fields.items())
        elif all(map(_is_scalar, exception.args)):
            fields["args"] = exception.args
        elif not self._parameters:
            fields["args"] = [shown]
        text = self.codec.encode_checked(fields, JSON).decode()
        if len(text) > FIELDS_BYTES_MAX:
            text = f"the fields of {self.name} have {len(text)} bytes, limit {FIELDS_BYTES_MAX}"
            raise RpcError.from_errno(Errno.BAD_RESPONSE, text)
        details = {NAME_KEY: json.dumps(self.name)[1:-1], FIELDS_KEY: text}
        return RpcError(self.code, f"{self.name}: {shown}".removesuffix(": "), details=details)

    def received(self, text: str) -> Exception:
        """Return the exception with the fields of an error.

        Raises:
            RpcError: 2002, they do not fit.
        """
        sent = msgspec.structs.asdict(self.codec.decode(text.encode(errors="replace"), JSON))
        fields = {name: value for name, value in sent.items() if value is not msgspec.UNSET}
        try:  # the constructor may compute further attributes
            if self._parameters:
                given = {key: fields[key] for key in self._parameters if key in fields}
                made = self.kind(**given)
                fields.setdefault("args", made.args or given.values())  # as a dataclass has them
            else:
                made = self.kind(*fields.get("args", ()))
        except Exception:  # noqa: BLE001 - it needs what the exception does not keep
            made = self.kind.__new__(self.kind)
        for name, value in fields.items():
            with contextlib.suppress(AttributeError):  # a property
                object.__setattr__(made, name, value)  # a dataclass may be frozen
        return made


def _is_scalar(value: object) -> bool:
    return (
        math.isfinite(value)
        if type(value) is float
        else type(value) in (str, int, bool, type(None))
    )


def _parameters_of(kind: type) -> list[str]:
    """Return the named parameters of a constructor that is written in Python."""
    if not inspect.isfunction(kind.__init__):  # type: ignore[misc]
        return []
    _, *parameters = signature_of(kind.__init__).parameters.values()  # type: ignore[misc]
    return [
        each.name for each in parameters if each.kind not in (each.VAR_POSITIONAL, each.VAR_KEYWORD)
    ]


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


class DeclaredErrors:
    """The exceptions of one service. Immutable, any thread; raises as `DeclaredError`.

    Args:
        declared: the argument `errors` of each class that the service is made of.
    """

    def __init__(self, declared: Iterable[Iterable[Any] | Mapping[Any, Any]]) -> None:
        codes: dict[Any, Any] = {}
        for errors in declared:
            codes |= errors if isinstance(errors, Mapping) else dict.fromkeys(errors, _CODES[0])
        self.by_class = {kind: DeclaredError(kind, code) for kind, code in codes.items()}
        self._by_name = {json.dumps(each.name)[1:-1]: each for each in self.by_class.values()}
        if len(self._by_name) < len(self.by_class):
            raise UsageError("errors: two classes have the same name, and only that is sent")

    def sent(self, exception: BaseException) -> BaseException:
        """Return the error for a declared exception or one of a subclass; else the exception."""
        kind = next(filter(self.by_class.__contains__, type(exception).__mro__), None)
        if kind is None or isinstance(exception, RpcError):
            return exception
        try:
            error = self.by_class[kind].sent(exception)
        except Exception as exc:
            log.exception("declared exception cannot be sent type=%s", kind.__name__)
            text = f"{kind.__name__} cannot be sent: {getattr(exc, 'text', type(exc).__name__)}"
            error = RpcError.from_errno(Errno.BAD_RESPONSE, text)
        error.__cause__ = exception
        return error

    def reraise(self, error: RpcError) -> None:
        """Raise the exception that an error carries, if it is a declared one.

        Raises:
            RpcError: 2002, its fields do not fit the class.
        """
        if (declared := self._by_name.get(error.details.get(NAME_KEY, ""))) is not None:
            raise declared.received(error.details.get(FIELDS_KEY, "{}")) from error
