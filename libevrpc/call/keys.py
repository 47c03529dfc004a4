"""The declared key of a service: where a request has it, and the bytes that choose its slot."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from operator import itemgetter
from typing import Any, Literal, get_args, get_type_hints
from uuid import UUID

from google.protobuf.descriptor import Descriptor, FieldDescriptor, ServiceDescriptor

from libevrpc.config.spelling import nearest
from libevrpc.encoding.hints import UNIONS, bare, hint_or, origin_of, shown
from libevrpc.errors import UsageError, with_article

_KEY_TYPES = (str, bytes, int, UUID)
_MUST_BE = "a key is a str, bytes, int or UUID"
_NO_KEY_FIELDS = (
    FieldDescriptor.TYPE_BOOL,
    FieldDescriptor.TYPE_DOUBLE,
    FieldDescriptor.TYPE_FLOAT,
    FieldDescriptor.TYPE_GROUP,
    FieldDescriptor.TYPE_MESSAGE,
)


def bytes_of(key: object) -> bytes:
    """Return the bytes from which a key's slot is computed. All versions must agree on them.

    Raises:
        TypeError: the value is no key.
        ValueError: it is text that UTF-8 cannot carry.
    """
    if isinstance(key, str):
        return key.encode()
    if isinstance(key, int) and not isinstance(key, bool):
        return b"%d" % key
    if isinstance(key, bytes):
        return key
    if isinstance(key, UUID):
        return str(key).encode()
    raise TypeError(f"{_MUST_BE}, not {with_article(type(key).__name__)}")


@dataclass(frozen=True, slots=True)
class DeclaredKey:
    """The arguments `key` and `spill` of a service.

    Attributes:
        path: a parameter or a field of the request, and further fields after dots.
        spill: other servers may stand in for the key's owner.
    """

    path: str
    spill: bool

    def finder(self) -> Callable[[Any], Any]:
        """Return a function that finds the key in named arguments, or in a protobuf message.

        The function raises LookupError or AttributeError if the key is missing.
        """
        names = self.path.split(".")

        def find(value: Any) -> Any:
            for name in names:
                value = value[name] if isinstance(value, dict) else getattr(value, name)
            return value

        return find

    def typed_finder(self) -> Callable[[Any], Any]:
        """Do `finder` for named arguments alone, which is faster if the key is a parameter."""
        return self.finder() if "." in self.path else itemgetter(self.path)

    def check_parameters(self, hints: Mapping[str, Any], required: frozenset[str]) -> None:
        """Raise UsageError unless each call of a typed method with these parameters has a key."""
        parameter = self.path.partition(".")[0]
        if parameter not in hints:
            advice = nearest(parameter, hints) if hints else "; move it to a service without a key"
            raise self._error(f"it has no parameter {parameter}{advice}")
        if parameter not in required:
            raise self._error(f"remove the default of {parameter}, since every call needs a key")
        self.types_in(hints)

    def check_methods(self, service: ServiceDescriptor) -> None:
        """Raise UsageError unless each request of a protobuf service has a key."""
        for method in service.methods:
            self.types_in(method.input_type)

    def types_in(self, request: Descriptor | Mapping[str, Any]) -> set[type]:
        """Return the types that the key can have in a message, or in parameters with these hints.

        Raises:
            UsageError: the path leads to no key.
        """
        if isinstance(request, Descriptor):
            return {self._type_in_message(request)}
        parameter, *fields = self.path.split(".")
        return self._types_in_hint(request[parameter], fields)

    def _types_in_hint(self, hint: Any, fields: list[str]) -> set[type]:
        hint = bare(hint)
        kind, arguments = origin_of(hint), get_args(hint)
        if kind in UNIONS or kind is Literal:
            members = map(type, arguments) if kind is Literal else arguments
            return {each for member in members for each in self._types_in_hint(member, fields)}
        if hint is Any or not isinstance(kind, type):
            return {*_KEY_TYPES}  # Only the value of each call shows whether it has a key.
        if not fields:
            if not issubclass(kind, _KEY_TYPES) or kind is bool:
                raise self._error(f"{_MUST_BE}, not {shown(hint)}")
            return {each for each in _KEY_TYPES if issubclass(kind, each)}
        if isinstance(found := getattr(kind, fields[0], None), property) or kind is dict:
            values = arguments[-1] if arguments else Any
            inner = hint_or(found.fget, "return", Any) if isinstance(found, property) else values
            try:
                return self._types_in_hint(inner, fields[1:])
            except UsageError:  # Its other values, such as None, are refused in their calls.
                return {*_KEY_TYPES}
        try:
            known = get_type_hints(kind)
        except NameError, TypeError:  # it names a local class, which its library has resolved
            return set()
        if fields[0] not in known:
            raise self._error(f"{shown(hint)} has no field {fields[0]}{nearest(fields[0], known)}")
        return self._types_in_hint(known[fields[0]], fields[1:])

    def _type_in_message(self, request: Descriptor) -> type:
        message: Descriptor | None = request
        for name in self.path.split("."):
            known = {} if message is None else message.fields_by_name
            if name not in known:
                raise self._error(f"{request.name} has no field {name}{nearest(name, known)}")
            field = known[name]
            if field.is_repeated:
                raise self._error(f"the field {name} is repeated")
            message = field.message_type
        if field.type in _NO_KEY_FIELDS:
            raise self._error(f"the field {name} must be a string, bytes or an integer")
        return {field.TYPE_STRING: str, field.TYPE_BYTES: bytes}.get(field.type, int)

    def _error(self, problem: str) -> UsageError:
        return UsageError(f"key = {self.path!r}: {problem}")
