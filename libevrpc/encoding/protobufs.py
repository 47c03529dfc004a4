"""Bodies with protobuf messages: their classes, and how each content type writes them.

Only what is stable between releases of protobuf: descriptors and `message_factory`.
"""

import re
from collections.abc import Callable
from dataclasses import dataclass
from enum import IntEnum
from functools import cache, lru_cache
from typing import Any

from google.protobuf import message_factory
from google.protobuf.descriptor import Descriptor
from google.protobuf.message import DecodeError, Message

from libevrpc.encoding.body_text import utf8_body
from libevrpc.errors import Errno, RpcError, with_article


class ContentType(IntEnum):
    """Names the encoding of a message, for the call option `content_type`.

    That option takes `MSGPACK` or `JSON`. The values are those of PRPC's header, and plain numbers
    work too.
    """

    PROTOBUF = 0
    """Protobuf's binary format, which stubs send."""
    JSON = 1
    """JSON."""
    PROTO_JSON = 2
    """Protobuf's canonical JSON, which brpc's clients can send."""
    PROTO_TEXT = 3
    """Protobuf's text format, which brpc's clients can send."""
    MSGPACK = 1001
    """msgpack, the default for typed services and plain objects."""


DECODE_ERRORS = (DecodeError, UnicodeDecodeError)
"""What `FromString` raises for a damaged message. protobuf in pure Python, which a free-threaded
interpreter uses, raises the second one for a string that is not UTF-8."""


class WithTypes(int):
    """The content type of a request whose caller has classes for its values. Immutable.

    Args:
        text: the field of metadata that says so: the wishes, a colon, and the defaults.

    Attributes:
        wishes: `CLASSES` if the caller makes objects of the result, which must then arrive equal;
            `NAMES` if it also takes the result in an envelope that names members of unions.
        defaults: the table of `libevrpc.call.defaults`; empty: the caller has left out no field.
    """

    CLASSES, NAMES = "classes", "names"
    text: str
    wishes: str
    defaults: str

    def __new__(cls, content_type: int, text: str) -> WithTypes:
        """Make it of a request's own content type."""
        made = super().__new__(cls, content_type)
        made.text = text
        made.wishes, _, made.defaults = text.partition(":")
        return made


class WithDefaults(bytes):
    """The body of a call by name, with the `defaults` that `WithTypes` will have at the server."""

    defaults: str

    def __new__(cls, body: bytes, defaults: str) -> WithDefaults:
        """Make it of a copy of the body."""
        made = super().__new__(cls, body)
        made.defaults = defaults
        return made


@dataclass(frozen=True, slots=True, eq=False, repr=False)
class JsonRules:
    """How a server reads and writes messages as JSON, where clients differ. Immutable.

    Fields are read by either of their names.

    Attributes:
        camel_case: lowerCamelCase names in content type 1 too. brpc's clients expect the
            names of the .proto there, and lowerCamelCase in content type 2 alone.
        refuse_unknown: a field that the message does not have is an error. brpc ignores it, as
            serialized messages are always read.
    """

    camel_case: bool = False
    refuse_unknown: bool = False


_USUAL_RULES = JsonRules()
_JSON_TYPES = (ContentType.JSON, ContentType.PROTO_JSON)
_WELL_KNOWN_FILES = frozenset(
    f"google/protobuf/{name}.proto"
    for name in ("any", "duration", "field_mask", "struct", "timestamp", "wrappers")
)
"""Their messages have JSON forms of their own (protobuf's ProtoJSON format)."""
_BASE64 = re.compile(r"[\w+/\r\n-]*+[=\r\n]*+", re.ASCII)
"""ProtoJSON allows both alphabets, with or without padding; many encoders break lines."""


def message_class(descriptor: Descriptor) -> type[Message]:
    """Return the class of a message, the same as in its generated module. Thread-safe."""
    return message_factory.GetMessageClass(descriptor)


def parser_of(descriptor: Descriptor) -> Callable[[bytes], Message]:
    """Return the function that reads serialized messages of a type. Thread-safe.

    It raises `DECODE_ERRORS`, also for a message that lacks a `required` field of proto2, which the
    runtime itself accepts. Only types that have such fields pay for that check.
    """
    from_string = message_class(descriptor).FromString
    if not _has_required(descriptor):
        return from_string

    def parse(body: bytes) -> Message:
        message = from_string(body)
        if not message.IsInitialized():
            raise DecodeError(_missing(message))
        return message

    return parse


@lru_cache(maxsize=1024)
def _has_required(descriptor: Descriptor) -> bool:
    """Return whether a message of this type, or one within it, can lack a required field."""
    found = {descriptor.full_name: descriptor}
    waiting = [descriptor]
    while waiting:
        each = waiting.pop()
        # an empty message lacks its required fields; an extension may be a message with some
        if each.is_extendable or not message_class(each)().IsInitialized():
            return True
        for field in each.fields:
            inner = field.message_type
            if inner is not None and inner.full_name not in found:
                found[inner.full_name] = inner
                waiting.append(inner)
    return False


def _missing(message: Message) -> str:
    """Return the error text for required fields that a message lacks.

    Only its own fields are named: there may be millions of messages within it.
    """
    empty: Any = type(message)()
    required = empty.FindInitializationErrors()
    names = ", ".join(name for name in required if not message.HasField(name))
    return f"required fields are missing: {names or 'in a message within'}"


def parse_text(
    cls: type[Message], body: bytes, content_type: int, rules: JsonRules = _USUAL_RULES
) -> Message:
    """Read a body that is JSON or protobuf text.

    Raises:
        RpcError: 1003, the body is not one, or lacks a required field, or the content type is
            unknown.
    """
    json_format, text_format = _formats()
    try:
        if content_type in _JSON_TYPES:
            message = _parse_json(cls, utf8_body(body), rules)
        elif content_type == ContentType.PROTO_TEXT:
            message = text_format.Parse(utf8_body(body), cls())
        else:
            raise _unsupported(content_type)
        if not message.IsInitialized():
            raise ValueError(_missing(message))
        return message
    except (json_format.ParseError, text_format.ParseError, ValueError, RecursionError) as exc:
        name = cls.DESCRIPTOR.full_name
        raise RpcError.from_errno(
            Errno.BAD_REQUEST, f"body is not {with_article(name)}: {exc}"
        ) from None


def _parse_json(cls: type[Message], body: bytes, rules: JsonRules) -> Message:
    """Do what `json_format.Parse` does, but keep the decoded JSON for `check_parsed`."""
    json_format, message = _formats()[0], cls()
    value = _json_reader()(body)
    try:
        json_format.ParseDict(
            with_url_safe_bytes(value, cls.DESCRIPTOR), message, not rules.refuse_unknown
        )
    except json_format.ParseError:
        raise
    except Exception as exc:  # it does not check all types; `Parse` catches the same
        raise ValueError(f"Failed to parse JSON: {type(exc).__name__}: {exc}.") from exc
    check_parsed(value, cls.DESCRIPTOR)
    return message


@cache
def _formats() -> tuple[Any, Any]:
    """Return protobuf's `json_format` and `text_format`, which most programs never need."""
    from google.protobuf import json_format, text_format

    return json_format, text_format


@cache
def _json_reader() -> Callable[[bytes], Any]:
    """Return the function that decodes a body's JSON; it raises ValueError or RecursionError."""
    from json import JSONDecoder

    from libevrpc.encoding.values import check_json

    decode = JSONDecoder(object_pairs_hook=_without_duplicates).decode

    def read(body: bytes) -> Any:
        check_json(body)
        try:
            return decode(body.decode())
        except ValueError as exc:
            raise ValueError(f"Failed to load JSON: {exc}.") from None

    return read


def _without_duplicates(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    found = {}
    for name, value in pairs:
        if name in found:
            raise ValueError(f"duplicate key {name}")
        found[name] = value
    return found


def with_url_safe_bytes(value: Any, descriptor: Any) -> Any:
    """Return a message's decoded JSON with its bytes in the URL-safe alphabet of base64.

    `json_format` reads both alphabets with `urlsafe_b64decode`, which warns of `+` and `/` from
    Python 3.15 on, and announces that it will drop them. Bytes in an `Any` or in an extension stay
    as they are, and so does a value of the wrong type.
    """
    if isinstance(value, list):
        return [with_url_safe_bytes(each, descriptor) for each in value]
    if _is_bytes(descriptor):
        return value.replace("+", "-").replace("/", "_") if isinstance(value, str) else value
    if not isinstance(value, dict) or descriptor.file.name in _WELL_KNOWN_FILES:
        return value
    changed = dict(value)
    for name, inner, is_map in _checked_fields(descriptor):
        found = value.get(name)
        if is_map and isinstance(found, dict):
            changed[name] = {key: with_url_safe_bytes(each, inner) for key, each in found.items()}
        elif found:
            changed[name] = with_url_safe_bytes(found, inner)
    return changed


def _is_bytes(descriptor: Any) -> bool:
    """Return True if JSON has base64 for this type, where None stands for plain bytes."""
    return descriptor is None or descriptor.full_name == "google.protobuf.BytesValue"


def check_parsed(value: Any, descriptor: Any) -> None:
    """Raise ValueError where `json_format` has ignored a part of the JSON that it parsed.

    In bytes (`descriptor` is None) it skips what is not base64. Of a string or array in place of a
    message, it takes the characters or items for the names of unknown fields.
    Empty ones lose nothing and stay accepted: PHP and Lua write an empty object as [].
    """
    if _is_bytes(descriptor):
        if isinstance(value, str) and not _BASE64.fullmatch(value):
            raise ValueError(f"{value[:60]!r} is not base64")
        return
    if not value or descriptor.file.name in _WELL_KNOWN_FILES:
        return
    if not isinstance(value, dict):
        raise ValueError(f"{descriptor.name} must be a JSON object")
    for name, inner, is_map in _checked_fields(descriptor):
        if found := value.get(name):
            for each in found.values() if is_map else found if isinstance(found, list) else [found]:
                check_parsed(each, inner)


@lru_cache(maxsize=1024)
def _checked_fields(descriptor: Any) -> list[tuple[str, Any, bool]]:
    """Return each JSON name of fields with messages or bytes, their type, and if it is a map."""
    found = []
    for field in descriptor.fields:
        inner = field.message_type
        is_map = inner is not None and inner.GetOptions().map_entry
        held = inner.fields_by_name["value"] if is_map else field
        if held.message_type is not None or held.type == held.TYPE_BYTES:
            found += [(name, held.message_type, is_map) for name in {field.name, field.json_name}]
    return found


def format_text(message: Any, content_type: int, rules: JsonRules = _USUAL_RULES) -> bytes:
    """Write a message as JSON or protobuf text.

    Raises:
        RpcError: 1003, the content type is unknown; 2002, a required field is missing, or a
            value that JSON cannot carry: an instant out of range, an `Any` of an unknown type, an
            infinite number.
    """
    json_format, text_format = _formats()
    try:
        if not message.IsInitialized():
            raise ValueError(_missing(message))
        if content_type in _JSON_TYPES:
            proto_names = content_type == ContentType.JSON and not rules.camel_case
            text: str = json_format.MessageToJson(
                message, indent=None, preserving_proto_field_name=proto_names, ensure_ascii=False
            )
            return text.encode()
        if content_type == ContentType.PROTO_TEXT:
            return str.encode(text_format.MessageToString(message))
    except (json_format.Error, ValueError, TypeError, RecursionError) as exc:
        name = message.DESCRIPTOR.full_name
        text = f"{name} cannot be sent as text: {exc}"
        raise RpcError.from_errno(Errno.BAD_RESPONSE, text) from None
    raise _unsupported(content_type)


def _unsupported(content_type: int) -> RpcError:
    text = (
        f"content_type {content_type} is not for protobuf services;"
        " send 0 (protobuf), 1 or 2 (JSON) or 3 (protobuf text). From Python: client.stub(...)"
    )
    return RpcError.from_errno(Errno.BAD_REQUEST, text)
