"""`Codec`: reads, validates and writes the values of one type hint, as msgpack or JSON."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from functools import cached_property, lru_cache
from typing import Any, Final

import msgspec

from libevrpc import compat
from libevrpc.encoding import values
from libevrpc.encoding.buffers import SHARED_BYTES_MIN
from libevrpc.encoding.protobufs import JSON_FOR_HTTP, ContentType
from libevrpc.encoding.typed import other_types
from libevrpc.encoding.typed.builder import check_hint, form_of
from libevrpc.encoding.typed.comparison import Comparison
from libevrpc.encoding.typed.forms import (
    AnyForm,
    Form,
    PydanticForm,
    WireTypes,
    forms_in,
    read_other_type,
)
from libevrpc.encoding.typed.memory import MemoryLimit
from libevrpc.encoding.typed.other_types import BYTES, TIMES
from libevrpc.encoding.typed.parts import place_of
from libevrpc.encoding.typed.problems import REFUSALS, UnfitError, unfit_for
from libevrpc.encoding.typed.record_form import RecordForm
from libevrpc.encoding.typed.records import KEPT_MAX, objects_in, record_of
from libevrpc.encoding.typed.untyped import write_untyped
from libevrpc.encoding.typed.writing import (
    WRITE_ERRORS,
    Purpose,
    Reading,
    Writing,
    Written,
    to_bytes,
    to_pieces,
    to_plain,
)
from libevrpc.errors import Errno, RpcError, UsageError
from libevrpc.net.pieces import Frame

MSGPACK: Final = int(ContentType.MSGPACK)
JSON: Final = int(ContentType.JSON)
_INVALID = (*REFUSALS, RecursionError)
_UNFIT = (*WRITE_ERRORS, AssertionError, RecursionError)
_PROBLEM_CHARACTERS_MAX = 300
"""msgspec quotes a wrong value in full."""
_HAS_RUN = " (the method has run, but its annotation cannot read the reply)"
_OF_PLAIN_CLASSES = Comparison(validated=False, in_models=False)
_pack = msgspec.msgpack.Encoder().encode
_subclasses_of = type.__subclasses__


def encode(value: Any, content_type: int, purpose: Purpose = Purpose.ARGUMENT) -> bytes:
    """Write a value of a request by its own type.

    Raises:
        RpcError: 1003, a part of it cannot be sent.
    """
    how = _writing(purpose, content_type, Errno.BAD_REQUEST)
    try:
        return to_bytes(write_untyped(value, how), how.is_json)
    except _INVALID as exc:
        raise RpcError.from_errno(Errno.BAD_REQUEST, _text_of(exc)) from None


def encode_by_name(request: list[Any], content_type: int) -> bytes:
    """Write the positional arguments and the map of keywords of a call by name; see `encode`."""
    check_by_name(request)
    try:
        return encode(request, content_type, Purpose.BY_NAME)
    except RpcError as error:
        text = error.text.removeprefix(f"[{len(request) - 1}].**.")
        raise RpcError.from_errno(error.errno, "arguments" * text.startswith("[") + text) from None


def check_by_name(request: Any) -> None:
    """Raise RpcError if the `__post_init__` of an argument's own class would change it."""
    for each in objects_in(request):
        kind: Any = type(each)
        if codec := _codec_for_checks(kind):
            codec.check_arrival(each)


@lru_cache(maxsize=KEPT_MAX)
def _codec_for_checks(kind: type) -> Codec | None:
    record = record_of(kind)
    if record is None or record.is_pydantic or not record.has_post_init:
        return None
    try:
        check_hint(kind)
    except UsageError:  # only a plain object can take it
        return None
    return Codec(kind, kind.__name__)


def to_builtins(value: Any, is_argument: bool) -> Any:
    """Return a part of a plain object's message in the types of msgpack; else as it is."""
    how = Writing(Purpose.BY_NAME if is_argument else Purpose.RESULT, False)
    try:
        if not is_argument and other_types.is_model(type(value)):  # `result=` may read it back
            return PydanticForm(type(value), "").write(value, how).plain
        written = write_untyped(value, how)
        return written.plain if type(written) is Written else to_plain(written)
    except UnfitError:  # the caller's encoder may have its type, and otherwise reports it
        return value


class Codec:
    """Reads and writes the values of one hint that `check_hint` lets pass. Immutable, any thread.

    Args:
        name: begins the path in the text of an error.
        errno: of its errors; 2002 makes it the codec of a result.
        boxed: the hint is a tuple of one value, whose index the path leaves out.

    Attributes:
        has_arrays: the hint names a NumPy array.
    """

    def __init__(
        self, hint: Any, name: str = "", errno: int = Errno.BAD_REQUEST, *, boxed: bool = False
    ) -> None:
        self.hint = hint
        self._name = name
        self._errno = errno
        self._boxed = boxed
        self._is_result = errno == Errno.BAD_RESPONSE
        self._form = form_of(hint)
        self._decoders = _decoders_of(self._form)
        forms = forms_in(self._form)
        records = [each for each in forms if isinstance(each, RecordForm)]
        self._has_post_init = any(each.record.has_post_init for each in records)
        self._decodes_alone = self._form.is_native and not (self._is_result and self._has_post_init)
        # msgspec's encoder alone writes these values rightly, unless a class has subclasses.
        self._can_pack = self._form.is_native and not any(map(_needs_builtins, forms))
        self._packs_arguments = self._can_pack and not (
            self._has_post_init or any(each.needs_writing for each in records)
        )
        # Without defaults, validation notices each field of a result that the encoder has missed.
        self._packs_results = self._packs_arguments and all(
            field.required for each in records for field in each.fields
        )
        self._checks_copies = self._has_post_init and not any(e.unfit_defaults for e in records)
        self._classes = [each.record.kind for each in records if not each.record.is_dict]
        self._memory = MemoryLimit(hint, any(isinstance(each, PydanticForm) for each in forms))
        self._may_be_deep = any(isinstance(each, AnyForm | PydanticForm) for each in forms) or any(
            each.contains_itself for each in records
        )
        self.has_arrays = any(other_types.is_array(kind) for each in forms for kind in each.classes)
        self._harmless_bytes = min(self._memory.harmless_bytes, SHARED_BYTES_MIN)
        if self._may_be_deep:
            self._harmless_bytes = min(self._harmless_bytes, values.DEPTH_MAX)

    # -- reading ------------------------------------------------------------------------

    def decode(self, payload: Any, content_type: int = MSGPACK) -> Any:
        """Read and validate a value. An array may keep a payload that is a `bytearray`.

        Raises:
            RpcError: it does not fit, and the text has its path; or it exceeds a limit.
        """
        if (decode := self._decoders.get(content_type)) is None:
            raise values.unsupported(content_type, self._errno)
        try:
            if len(payload) > self._harmless_bytes:
                self._check_size(payload, content_type)
                if type(payload) is bytearray and (self._may_be_deep or not self._decodes_alone):
                    # No array may share a message that is read twice, or that has untyped values.
                    payload = memoryview(payload).toreadonly()
            return decode(payload) if self._decodes_alone else self._read(payload, content_type)
        except MemoryError:
            raise
        except Exception as exc:
            # Anything else is a fault of a `__post_init__`, which a server logs as its own.
            if not self._is_result and not isinstance(exc, _INVALID):
                raise
            if _is_malformed(exc):
                text = f"body is not {ContentType(content_type).name}: {exc}"
                raise RpcError.from_errno(self._errno, text) from None
            raise self._error(exc, _HAS_RUN * self._is_result) from None

    def _read(self, payload: bytes, content_type: int) -> Any:
        how = Reading(self._is_result, content_type == JSON)
        if not (self._is_result and self._has_post_init):
            return self._form.read(self._decoders[content_type](payload), how)
        # Most `__post_init__` only check. That is quicker to confirm than to prepare for changes.
        if self._form.is_native:
            value = self._decoders[content_type](payload)
            if self._is_unchanged(value, payload, content_type):
                return value
            del value
        return self._results.form.read(self._results.decoders[content_type](payload), how)

    def _is_unchanged(self, value: Any, payload: bytes, content_type: int) -> bool:
        """Return True if a decoded value gives the same message again."""
        try:
            how = _writing(Purpose.RESULT, content_type, self._errno)
            return self._form.is_native and self._to_bytes(value, how) == payload
        except (UnfitError, RecursionError):
            return False

    def _check_size(self, payload: bytes, content_type: int) -> None:
        """Raise BoundError if a message is too deep, or would take too much memory."""
        if self._may_be_deep and content_type == MSGPACK:
            values.check_msgpack_depth(payload)
        if len(payload) > self._memory.harmless_bytes:
            self._memory.check(payload, content_type == JSON)

    def convert(self, value: Any) -> Any:
        """Validate a value that was read from JSON or msgpack without types. Raises as `decode`."""
        try:
            return self._form.read(self._convert(value), Reading(True, False))
        except _INVALID as exc:
            raise self._error(exc) from None

    def count(self, value: Any) -> int:
        """Return as how many values the result of `convert` counts, up to the limit."""
        return self._memory.count(value) if isinstance(value, dict | list) else 0

    @cached_property
    def _convert(self) -> Callable[[Any], Any]:
        return _converter(WireTypes(lambda form: Any).of(self._form), str_keys=True)

    # -- writing ------------------------------------------------------------------------

    def encode(self, value: Any, content_type: int = MSGPACK) -> bytes:
        """Write an argument, which its receiver validates.

        Raises:
            RpcError: a part of it cannot be sent, or would arrive as another value.
        """
        if self._packs_arguments and content_type == MSGPACK:
            for kind in self._classes:
                if _subclasses_of(kind):
                    break
            else:
                try:
                    return _pack(value)
                except _UNFIT:  # the general way below reports it
                    pass
        how = _writing(Purpose.ARGUMENT, content_type, self._errno)
        try:
            payload: bytes = _write(self._form, value, how, self._to_bytes)
        except _INVALID as exc:
            raise self._error(exc) from None
        if self._has_post_init:
            self.check_arrival(value, payload, content_type)
        return payload

    def lend(self, value: Any) -> Frame:
        """Do `encode` for msgpack without copying long arrays, whose caller waits for its call."""
        if self._has_post_init:
            return self.encode(value)
        how = _writing(Purpose.ARGUMENT, MSGPACK, self._errno)
        try:
            payload: Frame = _write(self._form, value, how, lambda written, _: to_pieces(written))
        except _INVALID as exc:
            raise self._error(exc) from None
        return payload

    def check_arrival(self, value: Any, payload: bytes = b"", content_type: int = MSGPACK) -> None:
        """Raise RpcError if the receiver's `__post_init__` would change a part of an argument."""
        try:
            how = _writing(Purpose.ARGUMENT, content_type, self._errno)
            payload = payload or _write(self._form, value, how, self._to_bytes)
            read = self._read(payload, content_type)
            if self._is_unchanged(read, payload, content_type):
                return
            difference = _OF_PLAIN_CLASSES.difference(value, read, place_of(self.hint))
        except Exception:  # noqa: BLE001 - the receiver refuses the value, and says why
            return
        if difference and not compat.like_0_2():
            raise self._error(difference)

    def encode_checked(self, value: Any, content_type: int) -> bytes:
        """Validate and write a result; fields that only its subclass has are left out.

        Raises:
            RpcError: as `decode`.
        """
        if self._packs_results and content_type == MSGPACK:
            try:
                return _pack(self._decoders[MSGPACK](_pack(value)))
            except _UNFIT:  # the general way below reports it
                pass
        if content_type == JSON_FOR_HTTP:
            how = Writing(Purpose.HTTP_RESULT, True)
        else:
            how = _writing(Purpose.RESULT, content_type, self._errno)
        try:
            payload = self._to_bytes(self._checked(value, how), how)
            # A `__post_init__` may refuse a field that was assigned, so it runs on a copy.
            if self._checks_copies:
                with contextlib.suppress(AttributeError):  # it parses input; a proxy reports that
                    self._decoders[JSON if how.is_json else MSGPACK](payload)
        except _INVALID as exc:
            raise self._error(exc) from exc.__cause__
        return payload

    def checked(self, value: Any, as_objects: bool = False) -> Any:
        """Validate a result for another encoder. Raises as `decode`.

        Args:
            as_objects: return it as a proxy gets it, instead of in the types of msgpack.
        """
        if as_objects:
            return self.decode(self.encode_checked(value, MSGPACK))
        try:
            return to_plain(self._checked(value, Writing(Purpose.RESULT, False)))
        except _INVALID as exc:
            raise self._error(exc) from exc.__cause__

    def _checked(self, value: Any, how: Writing) -> Any:
        """Return a result as a valid value of its wire type."""
        return _write(self._results.form, value, how, self._validated)

    def _validated(self, written: Any, how: Writing) -> Any:
        results = self._results
        if self._can_pack and not how.is_json:
            try:
                return results.decoders[MSGPACK](_pack(written))
            except _UNFIT:  # the general way below reports it
                pass
        return results.converters[how.is_json](to_plain(written, keeps_written=True))

    def _to_bytes(self, written: Any, how: Writing) -> bytes:
        if self._can_pack and not how.is_json:
            try:
                return _pack(written)
            except _UNFIT:  # `to_bytes` reports it
                pass
        return to_bytes(written, how.is_json)

    @cached_property
    def _results(self) -> _ResultForm:
        return _ResultForm(self.hint)

    def _error(self, error: Exception, note: str = "") -> RpcError:
        return RpcError.from_errno(self._errno, _text_of(error, self._name, self._boxed) + note)


class _ResultForm:
    """The form with which a result is validated without running its `__post_init__` again."""

    def __init__(self, hint: Any) -> None:
        self.form = form_of(hint, for_results=True)
        self.decoders = _decoders_of(self.form)
        # A caller that reads JSON has no class to take a default from, not even an unfit one.
        self.converters = {
            is_json: _converter(
                WireTypes(lambda form: Any, has_defaults=is_json).of(self.form), builtin_types=BYTES
            )
            for is_json in (False, True)
        }


def _write(form: Form, value: Any, how: Writing, finish: Callable[[Any, Writing], Any]) -> Any:
    """Let a form write a value unless that is needless, and pass the outcome to msgspec."""
    try:
        is_ready = form.is_always_ready or form.are_ready([value])
    except RecursionError:  # msgspec gets deeper, and reports it if the value is too deep
        is_ready = form.is_native
    if is_ready:
        try:
            return finish(value, how)
        except (UnfitError, RecursionError):  # the form converts, omits or names that part
            pass
    return finish(form.write(value, how), how)


def _needs_builtins(form: Form) -> bool:
    """Return True if a value may be a datetime, or is validated without a copy by `to_plain`."""
    is_long = any(map(other_types.is_array, form.classes)) or not form.classes.isdisjoint(BYTES)
    return isinstance(form, AnyForm) or is_long or not form.classes.isdisjoint(TIMES)


def _decoders_of(form: Form) -> dict[int, Callable[[bytes], Any]]:
    wire_type = WireTypes(lambda form: msgspec.Raw).of(form)
    return {
        MSGPACK: msgspec.msgpack.Decoder(
            wire_type, dec_hook=read_other_type, ext_hook=other_types.read_extension
        ).decode,
        JSON: msgspec.json.Decoder(wire_type, dec_hook=read_other_type).decode,
    }


def _converter(wire_type: Any, **options: Any) -> Callable[[Any], Any]:
    """Return `msgspec.convert` for one type, which it would read anew unless it is a Struct."""
    box = msgspec.defstruct("Box", [("value", wire_type)], array_like=True)

    def convert(value: Any) -> Any:
        try:
            return msgspec.convert([value], box, dec_hook=read_other_type, **options).value
        except msgspec.ValidationError as exc:
            error = unfit_for(exc)
        raise UnfitError(error.problem, error.path.removeprefix("[0]"))

    return convert


@lru_cache(maxsize=32)
def _writing(purpose: Purpose, content_type: int, errno: int) -> Writing:
    if content_type not in (MSGPACK, JSON):
        raise values.unsupported(content_type, errno)
    return Writing(purpose, content_type == JSON)


def _is_malformed(error: Exception) -> bool:
    is_unreadable = isinstance(error, msgspec.DecodeError | UnicodeDecodeError)
    return is_unreadable and not isinstance(error, msgspec.ValidationError)


def _text_of(error: Exception, name: str = "", boxed: bool = False) -> str:
    """Return the text of an error. The path comes first, where no cut removes it."""
    if isinstance(error, RecursionError):
        return "body: values are nested too deeply"
    if isinstance(error, values.BoundError):
        return f"body: {error}"
    found = unfit_for(error)
    path = name + (found.path.removeprefix("[0]") if boxed else found.path)
    problem = found.problem[:_PROBLEM_CHARACTERS_MAX]
    return f"{path.removeprefix('.')}: {problem}" if path else problem
