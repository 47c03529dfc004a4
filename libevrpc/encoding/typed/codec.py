"""`Codec`: reads, validates and writes the values of one type hint, as msgpack or JSON."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Collection
from dataclasses import fields
from functools import partial
from typing import Any, Final

import msgspec
from msgspec import inspect as info

from libevrpc.encoding import values
from libevrpc.encoding.protobufs import ContentType
from libevrpc.encoding.typed import other_types
from libevrpc.encoding.typed.defaults import count_defaults, most_defaults
from libevrpc.encoding.typed.parts import contains_itself, nodes_in
from libevrpc.errors import Errno, RpcError

MSGPACK: Final = int(ContentType.MSGPACK)
JSON: Final = int(ContentType.JSON)
_BYTES = (bytes, bytearray, memoryview)
_UNFIT = (TypeError, ValueError, OverflowError, RecursionError, AttributeError, msgspec.EncodeError)
"""What msgspec raises for a value; its ValidationError is a ValueError."""
_INVALID = (ValueError, TypeError, AssertionError, RecursionError)
"""What refuses a value."""
_PROBLEM_CHARACTERS_MAX = 300
"""msgspec quotes a wrong value in full."""
_PLACE = re.compile(r"(.*) - at (`key` in )?`\$([^`]*)`", re.DOTALL)
_MISSING = re.compile(r"Object missing required field `(.*)`")
_NO_CONTAINERS = bytes(set(range(256)) - {*range(0x80, 0xA0), *range(0xDC, 0xE0)})
"""The bytes with which no map or array of msgpack begins."""

to_builtins: Callable[[Any], Any] = partial(
    msgspec.to_builtins, builtin_types=_BYTES, enc_hook=other_types.write
)
"""Returns a value in the types of msgpack. A datetime becomes text, which keeps its offset:
msgspec's encoder would write a timestamp."""
_PACKED = (*_BYTES, msgspec.msgpack.Ext)
_pack = msgspec.msgpack.Encoder(enc_hook=other_types.write).encode
_INDIRECT = (info.DateTimeType, info.AnyType, info.CustomType, info.BytesType, info.ByteArrayType)
"""What may be a datetime needs `to_builtins`, by which bytes are also validated without a copy."""


def encode(
    value: Any, content_type: int, errno: int = Errno.BAD_REQUEST, as_given: Collection[type] = ()
) -> bytes:
    """Write a value without validating it; for `as_given` see `other_types.write`.

    Raises:
        RpcError: `errno`, it has a type that cannot be carried.
    """
    hook = partial(other_types.write, packed=content_type == MSGPACK, as_given=as_given)
    try:
        if content_type == MSGPACK:
            return _pack(msgspec.to_builtins(value, builtin_types=_PACKED, enc_hook=hook))
        if content_type == JSON:  # msgspec's encoder would turn NaN and infinity into null
            plain = msgspec.to_builtins(value, str_keys=True, enc_hook=hook)
            return json.dumps(plain, separators=(",", ":"), allow_nan=False).encode()
    except _UNFIT as exc:
        raise RpcError.from_errno(errno, f"value cannot be sent: {exc}") from None
    raise values.unsupported(content_type, errno)


def _store_defaults(value: Any) -> None:
    """Let the dataclasses in a value hold all their fields.

    msgspec leaves a constant default to the class, and writes only what the object holds. A caller
    that reads JSON has no class to take it from.
    """
    left = [value]
    while left:
        if isinstance(each := left.pop(), list | tuple | set | frozenset | dict):
            left += each.values() if isinstance(each, dict) else each
        elif isinstance(each, msgspec.Struct):
            left += msgspec.structs.astuple(each)
        elif hasattr(each, "__dataclass_fields__"):
            held = {f.name: getattr(each, f.name) for f in fields(each) if hasattr(each, f.name)}
            getattr(each, "__dict__", {}).update(held)
            left += held.values()


def _exact_models(nodes: list[info.Type]) -> list[type]:
    """Return the models whose objects the receiver builds by the same class, with its defaults."""
    kinds = {each.cls for each in nodes if isinstance(each, info.CustomType)}
    if any(isinstance(each, info.AnyType) for each in nodes):
        return []
    return [each for each in kinds if kinds.isdisjoint(each.__mro__[1:])]


def _has_any_depth(node: info.Type) -> bool:
    if isinstance(node, info.CustomType):
        return not other_types.is_array(node.cls)
    return isinstance(node, info.AnyType) or contains_itself(node)


class Codec:
    """Reads and writes the values of one hint that `check_hint` lets pass. Immutable, any thread.

    Args:
        name: begins the path in the text of an error.
        errno: of its errors.
        boxed: the hint is a tuple of one value, whose index the path leaves out.
    """

    def __init__(
        self, hint: Any, name: str = "", errno: int = Errno.BAD_REQUEST, *, boxed: bool = False
    ) -> None:
        self.hint, self._name, self._errno, self._boxed = hint, name, errno, boxed
        self._root = info.type_info(hint)
        nodes = [each for each, _ in nodes_in(self._root)]
        self._is_direct = not any(isinstance(each, _INDIRECT) for each in nodes)
        classes = (each for each in nodes if isinstance(each, info.DataclassType))
        self._has_defaults = any(not f.required for each in classes for f in each.fields)
        self._exact_models = _exact_models(nodes)
        self._may_be_deep = any(map(_has_any_depth, nodes))
        self._most_defaults = most_defaults(self._root)
        self._harmless_bytes = values.VALUES_MAX // (1 + self._most_defaults)
        if self._may_be_deep:
            self._harmless_bytes = min(self._harmless_bytes, values.DEPTH_MAX)
        self._decoders = {
            MSGPACK: msgspec.msgpack.Decoder(
                hint, dec_hook=other_types.read, ext_hook=other_types.read_extension
            ).decode,
            JSON: msgspec.json.Decoder(hint, dec_hook=other_types.read).decode,
        }
        # `msgspec.convert` reads its type anew for each value, unless that is a Struct.
        self._box = msgspec.defstruct("Box", [("value", hint)], array_like=True)

    def decode(self, payload: bytes, content_type: int = MSGPACK) -> Any:
        """Read and validate a value.

        Raises:
            RpcError: it does not fit, and the text has its path; or it exceeds a limit.
        """
        if (decode := self._decoders.get(content_type)) is None:
            raise values.unsupported(content_type, self._errno)
        try:
            if len(payload) > self._harmless_bytes:
                self._check_size(payload, content_type)
            return decode(payload)
        except MemoryError:
            raise
        except Exception as exc:
            # Anything else is a fault of a `__post_init__`, which a server logs as its own.
            if self._errno == Errno.BAD_REQUEST and not isinstance(exc, _INVALID):
                raise
            raise self._error(exc, content_type) from None

    def encode(self, value: Any, content_type: int = MSGPACK) -> bytes:
        """Write a value that its receiver validates. Raises as the function `encode`."""
        if self._is_direct and content_type == MSGPACK:
            try:
                return _pack(value)
            except _UNFIT:  # the general way below reports it
                pass
        return encode(value, content_type, self._errno, self._exact_models)

    def encode_checked(self, value: Any, content_type: int) -> bytes:
        """Validate and write a value; fields that only its subclass has are left out.

        Raises:
            RpcError: as `decode`.
        """
        if self._is_direct and content_type == MSGPACK:
            try:
                return _pack(self._decoders[MSGPACK](_pack(value)))
            except _UNFIT:  # the general way below reports it
                pass
        value = self.checked(value)
        if content_type == JSON and self._has_defaults:
            _store_defaults(value)
        return encode(value, content_type, self._errno)

    def checked(self, value: Any) -> Any:
        """Return a value as its receiver would get it. Raises as `decode`."""
        try:
            plain = to_builtins([value])
        except _UNFIT as exc:
            raise RpcError.from_errno(self._errno, f"value cannot be sent: {exc}") from None
        try:
            box = msgspec.convert(plain, self._box, builtin_types=_BYTES, dec_hook=other_types.read)
        except _INVALID as exc:
            raise self._error(exc) from None
        return box.value  # type: ignore[attr-defined]

    def convert(self, value: Any) -> Any:
        """Validate a value that was read from JSON or msgpack without types. Raises as `decode`."""
        try:
            box = msgspec.convert([value], self._box, str_keys=True, dec_hook=other_types.read)
        except _INVALID as exc:
            raise self._error(exc) from None
        return box.value  # type: ignore[attr-defined]

    def count_defaults(self, value: Any) -> int:
        """Return how many values `convert` would add for missing fields, up to the limit."""
        is_nested = isinstance(value, dict | list)
        return count_defaults(value, self._root, values.VALUES_MAX) if is_nested else 0

    def _check_size(self, payload: bytes, content_type: int) -> None:
        """Raise BoundError if a message is too deep, or would become too many values."""
        is_json = content_type == JSON
        (values.check_json if is_json else values.check_msgpack)(payload)
        if self._may_be_deep and not is_json:
            values.check_msgpack_depth(payload)
        if len(payload) * self._most_defaults <= values.VALUES_MAX:
            return
        if is_json:
            containers = payload.count(b"{") + payload.count(b"[")
        else:
            containers = len(payload.translate(None, _NO_CONTAINERS))
        if containers * self._most_defaults > values.VALUES_MAX:
            untyped = (msgspec.json if is_json else msgspec.msgpack).decode(payload)
            if self.count_defaults(untyped) > values.VALUES_MAX:
                raise values.too_many()

    def _error(self, error: Exception, content_type: int | None = None) -> RpcError:
        """Return the error for a message of `content_type`; None: for a value in `_box`."""
        if isinstance(error, RecursionError):
            text = "body: values are nested too deeply"
        elif isinstance(error, values.BoundError):
            text = f"body: {error}"
        elif isinstance(error, msgspec.ValidationError):
            text = self._with_path(str(error), self._boxed or content_type is None)
        elif content_type and isinstance(error, msgspec.DecodeError | UnicodeDecodeError):
            text = f"body is not {ContentType(content_type).name}: {error}"
        else:
            text = self._with_path(f"{type(error).__name__}: {error}", False)
        return RpcError.from_errno(self._errno, text)

    def _with_path(self, problem: str, boxed: bool) -> str:
        """Move the path from the end of msgspec's text to its start, where no cut removes it."""
        path = ""
        if place := _PLACE.fullmatch(problem):
            problem, path = "a key: " * bool(place[2]) + place[1], place[3]
        problem, _, within = problem.partition(other_types.WITHIN)
        if missing := _MISSING.fullmatch(problem):
            problem, within = "this required field is missing", f".{missing[1]}"
        path = self._name + (path.removeprefix("[0]") if boxed else path) + within
        # Of the extensions of msgpack, a program sends only a datetime by mistake.
        problem = problem[:_PROBLEM_CHARACTERS_MAX].replace("got `ext`", "got `datetime`")
        return f"{path.removeprefix('.')}: {problem}" if path else problem
