"""`Reader`: msgspec's decoders and converters for the wire types of one form."""

from collections.abc import Callable
from functools import cached_property
from typing import Any

import msgspec

from libevrpc.encoding.hints import Hint
from libevrpc.encoding.typed.forms import Form, WireTypes, read_other_type
from libevrpc.encoding.typed.other_types import BYTES, Plain, Value, read_extension
from libevrpc.encoding.typed.problems import UnfitError, unfit_for
from libevrpc.encoding.typed.writing import JSON, MSGPACK, Reading, to_partly_plain

Decode = Callable[[Any], Value]
"""Reads a message, which is `bytes` or another buffer."""


class Reader:
    """Reads and validates the values of one form. Immutable, any thread.

    Each decoder and converter is made at its first use, since most programs need only one.
    """

    def __init__(self, form: Form) -> None:
        self.form = form

    @cached_property
    def decoders(self) -> dict[int, Decode]:
        """The function that reads a message as the wire type, for each content type."""
        wire_type = WireTypes(lambda form: msgspec.Raw).of(self.form)
        from_msgpack = msgspec.msgpack.Decoder(
            wire_type, dec_hook=read_other_type, ext_hook=read_extension
        )
        from_json = msgspec.json.Decoder(wire_type, dec_hook=read_other_type)
        return {MSGPACK: from_msgpack.decode, JSON: from_json.decode}

    def read(self, message: object, how: Reading) -> Value:
        """Return the annotated value of a message. Raises the errors of msgspec and UnfitError."""
        decode = self.decoders[JSON if how.is_json else MSGPACK]
        return self.form.read(decode(message), how)

    def read_plain(self, data: Plain, how: Reading) -> Value:
        """Return the annotated value of one that was read without types. Raises UnfitError."""
        return self.form.read(self._from_untyped(data), how)

    def validated(self, written: Value, is_json: bool) -> Value:
        """Return a result that the form has written as a valid value of the wire type.

        Raises:
            UnfitError: it is not valid.
        """
        convert = self._for_json if is_json else self._for_msgpack
        return convert(to_partly_plain(written))

    @cached_property
    def _from_untyped(self) -> Callable[[Plain], Value]:
        return _converter(WireTypes().of(self.form), str_keys=True)

    @cached_property
    def _for_msgpack(self) -> Callable[[Plain], Value]:
        return _converter(WireTypes().of(self.form), builtin_types=BYTES)

    @cached_property
    def _for_json(self) -> Callable[[Plain], Value]:
        # A caller that reads JSON has no class to take a default from, not even an unfit one.
        return _converter(WireTypes(has_defaults=True).of(self.form), builtin_types=BYTES)


def _converter(wire_type: Hint, **options: Any) -> Callable[[Plain], Value]:
    """Return `msgspec.convert` for one type, which it would read anew unless it is a Struct."""
    box = msgspec.defstruct("Box", [("value", wire_type)], array_like=True)

    def convert(data: Plain) -> Value:
        try:
            return msgspec.convert([data], box, dec_hook=read_other_type, **options).value
        except msgspec.ValidationError as exc:
            error = unfit_for(exc)
        raise UnfitError(error.problem, error.path.removeprefix("[0]"))

    return convert
