"""Writes the objects in a call by name, and reads its result, as a proxy would."""

import contextlib
from collections.abc import Callable, Iterator, Mapping
from functools import lru_cache
from typing import Any

from libevrpc.call.contract import MethodContract, contract_of
from libevrpc.call.defaults import Defaults
from libevrpc.call.service import declarations_of
from libevrpc.encoding.hints import Hint, union_of
from libevrpc.encoding.objects import TYPED_KEY, NeedsTypesError, encode_typed
from libevrpc.encoding.protobufs import WithDefaults
from libevrpc.encoding.typed.builder import form_of
from libevrpc.encoding.typed.codec import Codec, text_of
from libevrpc.encoding.typed.contents import COLLECTIONS, objects_in
from libevrpc.encoding.typed.other_types import Value, is_model
from libevrpc.encoding.typed.places import records_in
from libevrpc.encoding.typed.records import KEPT_MAX, record_of
from libevrpc.encoding.typed.writing import JSON, WRITE_ERRORS, Writing, Written, to_builtins
from libevrpc.errors import Errno, RpcError, UsageError


def declared_methods(service: str, method: str) -> Iterator[MethodContract]:
    """Yield a method as each imported class of its service's name declares it."""
    for kind in declarations_of(service):
        with contextlib.suppress(UsageError, KeyError):  # A call by name needs no valid class.
            yield contract_of(kind).methods[method]


def encode_objects(
    request: tuple[Any, dict[str, Value]],
    name: tuple[str, str],
    content_type: int,
    plain: bytes | NeedsTypesError,
    objects: list[Value],
) -> bytes:
    """Write arguments that are not only built-in values.

    Where an imported class of the service names the class of an object, its annotation applies.

    Args:
        plain, objects: the outcome of `encode_plain`.

    Raises:
        RpcError: 1003, an argument cannot be sent, or would arrive changed.
    """
    positional, keywords = request
    is_typed, methods = declarations_of(name[0]), list(declared_methods(*name))
    if type(plain) is bytes and not (is_typed or any(map(_may_hold_models, {*map(type, objects)}))):
        return plain
    arguments = {str(index): each for index, each in enumerate(positional)} | keywords
    hints, is_written = {}, isinstance(plain, NeedsTypesError)
    for key, value in arguments.items():
        held = [each for each in objects_in(value) if record_of(type(each))]
        if held and (hint := _declared_hint(key, methods, set(map(type, held)))):
            hints[key], is_written = hint, True
            arguments[key] = _written(key, value, hint, content_type)
        elif any(is_model(type(e)) and vars(e).keys() - e.model_fields_set for e in held):
            hints[key] = union_of(dict.fromkeys(_outermost_classes(value)))
    if is_typed or is_written:  # This also checks each `__post_init__`.
        positional = [arguments.pop(str(index)) for index in range(len(positional))]
        reason = {TYPED_KEY: str(plain)} if isinstance(plain, NeedsTypesError) else {}
        typed = encode_typed(positional, arguments | reason, content_type)
    body = typed if is_written or isinstance(plain, NeedsTypesError) else plain
    table = _table(tuple(hints.items())) if hints else ""
    return WithDefaults(body, table) if table else body


def _written(key: str, value: Value, hint: Hint, content_type: int) -> Written:
    how = Writing(content_type == JSON)
    try:
        return Written(to_builtins(form_of(hint).checked(value, how), how.is_json))
    except (*WRITE_ERRORS, RecursionError) as error:
        name = f"arguments[{key}]" if key.isdecimal() else key
        raise RpcError.from_errno(Errno.BAD_REQUEST, text_of(error, name)) from None


def _declared_hint(key: str, methods: list[MethodContract], kinds: set[type]) -> Hint | None:
    """Return the annotation that names one of these classes, or a base of it, or none at all."""
    names = (
        (each, each.positional[int(key) :][:1] if key.isdecimal() else [key]) for each in methods
    )
    hints = [each.hints[name] for each, found in names for name in found if name in each.hints]
    for wanted in kinds, {base for each in kinds for base in each.__mro__}:
        for hint in hints:
            if any(each.kind in wanted for each in records_in(hint)):
                return hint
    return hints[0] if hints and not records_in(*hints) else None


def _outermost_classes(value: Value) -> Iterator[type]:
    if record_of(type(value)):
        yield type(value)
    elif isinstance(value, (Mapping, *COLLECTIONS)):
        for each in value.values() if isinstance(value, Mapping) else value:
            yield from _outermost_classes(each)


def _table(hints: tuple[tuple[str, Hint], ...]) -> str:
    try:
        return _kept_table(hints)
    except TypeError:  # a hint has no hash
        return _kept_table.__wrapped__(hints)


@lru_cache(maxsize=KEPT_MAX)
def _kept_table(hints: tuple[tuple[str, Hint], ...]) -> str:
    return Defaults(dict(hints), by_name=True).table


@lru_cache(maxsize=KEPT_MAX)
def _may_hold_models(kind: type) -> bool:
    """Return True for a class of Pydantic, and for one whose fields name such a class."""
    return any(each.is_pydantic for each in records_in(kind))


def reading_models(
    parse: Callable[[bytes], Any], hint: Hint, content_type: int
) -> tuple[Callable[[bytes], Any], str]:
    """Return what reads the reply of a call with `result=`, and what the call asks for."""
    try:
        codec = Codec(hint, "result", Errno.BAD_RESPONSE)
        wishes = codec.wishes
    except UsageError:  # only the rules of plain objects take it
        return parse, ""
    if not codec.by_pydantic:
        return parse, wishes

    def parse_reply(reply: bytes) -> Any:
        value, names = codec.opened(reply, content_type)
        return codec.decode(value, content_type, names) if names else parse(bytes(value))

    return parse_reply, wishes
