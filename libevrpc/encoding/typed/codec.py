"""`Codec`: reads, validates and writes the values of one type hint, as msgpack or JSON."""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from functools import partial
from typing import Any, Final

import msgspec
from msgspec import inspect as info

from libevrpc.encoding import values
from libevrpc.encoding.protobufs import ContentType
from libevrpc.encoding.typed import other_types
from libevrpc.encoding.typed.defaults import has_more_defaults, most_defaults
from libevrpc.encoding.typed.parts import nodes_in
from libevrpc.errors import Errno, ProtocolError, RpcError

MSGPACK: Final = int(ContentType.MSGPACK)
JSON: Final = int(ContentType.JSON)
_BYTES = (bytes, bytearray, memoryview)
_UNFIT = (TypeError, ValueError, OverflowError, RecursionError, AttributeError, msgspec.EncodeError)
"""What msgspec raises for a value; its ValidationError is a ValueError."""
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
_to_packed = partial(
    msgspec.to_builtins,
    builtin_types=(*_BYTES, msgspec.msgpack.Ext),
    enc_hook=other_types.write_packed,
)
_pack = msgspec.msgpack.Encoder(enc_hook=other_types.write).encode
_INDIRECT = (info.DateTimeType, info.AnyType, info.CustomType, info.BytesType, info.ByteArrayType)
"""What may be a datetime needs `to_builtins`, by which bytes are also validated without a copy."""


def encode(value: Any, content_type: int, errno: int = Errno.BAD_REQUEST) -> bytes:
    """Write a value without validating it.

    Raises:
        RpcError: `errno`, it has a type that cannot be carried.
    """
    try:
        if content_type == MSGPACK:
            return _pack(_to_packed(value))
        if content_type == JSON:  # msgspec's encoder would turn NaN and infinity into null
            plain = msgspec.to_builtins(value, str_keys=True, enc_hook=other_types.write)
            return json.dumps(plain, separators=(",", ":"), allow_nan=False).encode()
    except _UNFIT as exc:
        raise RpcError.from_errno(errno, f"value cannot be sent: {exc}") from None
    raise values.unsupported(content_type, errno)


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
        self._is_direct = not any(isinstance(each, _INDIRECT) for each, _ in nodes_in(self._root))
        self._most_defaults = most_defaults(self._root)
        self._harmless_bytes = values.VALUES_MAX // (1 + self._most_defaults)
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
        except Exception as exc:  # noqa: BLE001 - `__post_init__` may raise anything
            raise RpcError.from_errno(self._errno, self._text_of(exc, content_type)) from None

    def encode(self, value: Any, content_type: int = MSGPACK) -> bytes:
        """Write a value that its receiver validates. Raises as the function `encode`."""
        if self._is_direct and content_type == MSGPACK:
            try:
                return _pack(value)
            except _UNFIT:  # the general way below reports it
                pass
        return encode(value, content_type, self._errno)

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
        return encode(self.checked(value), content_type, self._errno)

    def checked(self, value: Any) -> Any:
        """Return a value as its receiver would get it. Raises as `decode`."""
        try:
            plain = to_builtins([value])
        except _UNFIT as exc:
            raise RpcError.from_errno(self._errno, f"value cannot be sent: {exc}") from None
        try:
            box = msgspec.convert(plain, self._box, builtin_types=_BYTES, dec_hook=other_types.read)
        except MemoryError:
            raise
        except Exception as exc:  # noqa: BLE001 - as in `decode`
            raise RpcError.from_errno(self._errno, self._text_of(exc, None)) from None
        return box.value  # type: ignore[attr-defined]

    def convert(self, value: Any) -> Any:
        """Validate a value that another decoder has read from JSON or msgpack.

        Raises:
            ProtocolError: it does not fit.
        """
        try:
            if self._most_defaults:
                self._check_defaults(value)
            box = msgspec.convert([value], self._box, str_keys=True, dec_hook=other_types.read)
        except (ValueError, TypeError) as exc:
            raise ProtocolError(self._text_of(exc, None)) from None
        return box.value  # type: ignore[attr-defined]

    def _check_size(self, payload: bytes, content_type: int) -> None:
        """Raise BoundError if a message would become too many values."""
        is_json = content_type == JSON
        (values.check_json if is_json else values.check_msgpack)(payload)
        if not self._most_defaults:
            return
        if is_json:
            containers = payload.count(b"{") + payload.count(b"[")
        else:
            containers = len(payload.translate(None, _NO_CONTAINERS))
        if containers * self._most_defaults > values.VALUES_MAX:
            self._check_defaults((msgspec.json if is_json else msgspec.msgpack).decode(payload))

    def _check_defaults(self, value: Any) -> None:
        if isinstance(value, dict | list) and has_more_defaults(
            value, self._root, values.VALUES_MAX
        ):
            raise values.too_many()

    def _text_of(self, error: Exception, content_type: int | None) -> str:
        """Return the path of a wrong value, then its problem; no `content_type`: it was boxed."""
        if isinstance(error, RecursionError):
            return "body: values are nested too deeply"
        if isinstance(error, values.BoundError):
            return f"body: {error}"
        problem, path = str(error), ""
        if not isinstance(error, msgspec.ValidationError):
            if content_type and isinstance(error, msgspec.DecodeError | UnicodeDecodeError):
                return f"body is not {ContentType(content_type).name}: {error}"
            problem = f"{type(error).__name__}: {error}"
        elif place := _PLACE.fullmatch(problem):
            problem, path = "a key: " * bool(place[2]) + place[1], place[3]
        boxed = self._boxed or not content_type
        problem, _, within = problem.partition(other_types.WITHIN)
        if missing := _MISSING.fullmatch(problem):
            problem, within = "this required field is missing", f".{missing[1]}"
        path = self._name + (path.removeprefix("[0]") if boxed else path) + within
        problem = problem[:_PROBLEM_CHARACTERS_MAX]
        return f"{path.removeprefix('.')}: {problem}" if path else problem
