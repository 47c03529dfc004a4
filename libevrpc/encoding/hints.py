"""Reads type hints from functions and classes, and writes them as a programmer would. Pure."""

import dataclasses
import inspect
import sys
from annotationlib import Format
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from types import FunctionType, NoneType, SimpleNamespace, UnionType
from typing import (
    Annotated,
    Any,
    Literal,
    TypeVar,
    Union,
    get_args,
    get_origin,
    get_type_hints,
)

from libevrpc.errors import UsageError

type Hint = Any
"""An annotation as a running program has it: a class, `list[int]`, `int | None` and so on."""
UNIONS = (Union, UnionType)
BATCHED_MARK = "__evrpc_batched__"
"""The attribute of a method that is written for lists and called for one item."""

# Reading annotations evaluates them (PEP 649). By default, one name that is imported for a type
# checker only makes that fail for all annotations of the function or class.
_quoted_signature = partial(inspect.signature, annotation_format=Format.STRING)
_annotations = partial(inspect.get_annotations, format=Format.FORWARDREF)


class UnreadableHintError(Exception):
    """An annotation names something that the running program does not have."""


def signature_of(function: Callable[..., Any], *, follow_wrapped: bool = True) -> inspect.Signature:
    """Return a function's signature; if an annotation is unreadable, all of them are strings."""
    try:
        return inspect.signature(function, follow_wrapped=follow_wrapped)
    except NameError, AttributeError, TypeError:
        return _quoted_signature(function, follow_wrapped=follow_wrapped)


def annotations_of(owner: Any) -> Mapping[str, Any]:
    """Return the own annotations of a function or a class, also if one is unreadable."""
    if isinstance(owner, type) or type(owner) is FunctionType:  # a mock would pass `isinstance`
        return _annotations(owner)
    return getattr(owner, "__annotations__", {})


def hint_of(owner: Any, name: str, missing: Any = None, variables: Iterable[Any] = ()) -> Any:
    """Return one annotation of a function or a class; another one may be unreadable.

    For a batched method, this is the type of one item.

    Args:
        name: of a parameter or a field, or "return".
        missing: the result if there is no such annotation.
        variables: the type variables of a method's class, which no module has.

    Raises:
        UnreadableHintError: it is imported for a type checker only, for example.
        UsageError: the annotation of a batched method is no list.
    """
    is_class = isinstance(owner, type)
    try:
        for each in owner.__mro__ if is_class else [getattr(owner, "__func__", owner)]:
            if is_class:
                known = getattr(sys.modules.get(each.__module__), "__dict__", {})
                known = {**vars(each), each.__name__: each, **known}
            else:
                each = inspect.unwrap(each)
                known = getattr(each, "__globals__", {})
            if name in (annotations := annotations_of(each)):
                alone = SimpleNamespace(__annotations__={name: annotations[name]})
                own = {
                    each.__name__: each
                    for each in (*variables, *getattr(each, "__type_params__", ()))
                }
                hint = get_type_hints(alone, known, own, include_extras=True)[name]
                return _item_of(hint, owner) if is_batched(owner) else hint
    except (NameError, AttributeError, TypeError, SyntaxError) as exc:
        raise UnreadableHintError(str(exc)) from None
    return missing


def is_batched(function: object) -> bool:
    """Return True for a method that `libevrpc.batched` has marked."""
    return BATCHED_MARK in getattr(function, "__dict__", ())


def _item_of(hint: Any, method: Any) -> Any:
    """Return the type of a list's items, without the exceptions that may stand for a result."""
    if (get_origin(bare(hint)) or bare(hint)) not in (list, Sequence, Any):
        text = f"{method.__name__} is batched, so it takes and returns lists"
        raise UsageError(f"{text}: write list[{shown(hint)}] for {shown(hint)}")
    item = next(iter(get_args(bare(hint))), Any)
    union = bare(item) if is_alias(item) else item
    members = get_args(union) if get_origin(union) in UNIONS else (item,)
    kept = [
        each for each in members if not (isinstance(each, type) and issubclass(each, Exception))
    ]
    if not kept or len(kept) == len(members):
        return item
    return union_of(kept)


def hint_or(owner: Any, name: str, otherwise: Any) -> Any:
    """Return an annotation; `otherwise` if there is none, or it cannot be read."""
    try:
        return hint_of(owner, name, otherwise)
    except UnreadableHintError:
        return otherwise


def substituted(hint: Any, types: Mapping[Any, Any]) -> Any:
    """Return a hint with these types in the places of their type variables."""
    if isinstance(hint, TypeVar):
        return types.get(hint, hint)
    variables = getattr(hint, "__parameters__", ()) if get_origin(hint) and types else ()
    return hint[tuple(types.get(each, each) for each in variables)] if variables else hint


def bound_to(variables: Iterable[Any], given: Sequence[Any]) -> dict[Any, Any]:
    """Return the type of each type variable: the given one, or else its default (PEP 696)."""
    variables = tuple(variables)
    types = dict(zip(variables, given, strict=False))
    for each in variables:  # `Range[date]` gets the default `A` of its `B` as it is written.
        has_default = isinstance(each, TypeVar) and each.has_default()
        if has_default and types.get(each, each.__default__) is each.__default__:
            types[each] = substituted(each.__default__, types)
    return types


def types_for(kind: type, owner: type) -> dict[Any, Any]:
    """Return the types that a class gives to the type variables of `owner`, one of its bases."""
    variables = getattr(kind, "__parameters__", ())
    types = {each: each for each in variables}
    while kind is not owner:
        bases = (*vars(kind).get("__orig_bases__", ()), *kind.__bases__)
        base = next(
            each for each in bases if owner in getattr(get_origin(each) or each, "__mro__", ())
        )
        kind = get_origin(base) or base
        variables = getattr(kind, "__parameters__", ())
        given = [substituted(each, types) for each in get_args(base)]
        types = {each: each for each in variables} | bound_to(variables, given)
    return types


def origin_of(hint: Hint) -> Hint:
    """Return a hint without its type arguments: `list` for `list[int]`, and `int` for `int`."""
    origin: object = get_origin(hint)
    return origin or hint


def marks_of(hint: Hint) -> tuple[Any, ...]:
    """Return the further arguments of an `Annotated`; nothing for any other hint."""
    if origin_of(hint) is Annotated:
        return get_args(hint)[1:]
    return ()


def union_of(members: Iterable[Hint]) -> Hint:
    """Return the union of hints that are known only at run time."""
    return Union[tuple(members)]  # noqa: UP007 - not all hints have the operator


def is_alias(hint: Any) -> bool:
    """Return True for the alias of a `type` statement, also with type arguments."""
    return type(get_origin(hint) or hint).__name__ == "TypeAliasType"


def one_layer_less(hint: Any) -> Any:
    """Return the type behind one `Annotated`, `NewType` or alias; any other hint as it is."""
    if get_origin(hint) is Annotated:
        return get_args(hint)[0]
    if not is_alias(hint):
        return getattr(hint, "__supertype__", hint)
    alias = get_origin(hint) or hint
    try:
        return substituted(alias.__value__, bound_to(alias.__type_params__, get_args(hint)))
    except NameError:  # it is evaluated only now
        return Any


def bare(hint: Any) -> Any:
    """Return the type behind `Annotated`, a `NewType` and the alias of a `type` statement."""
    while (inner := one_layer_less(hint)) is not hint:
        hint = inner
    return hint


def is_record(hint: Any) -> bool:
    """Return True for a dataclass, also where it may be None."""
    hint = bare(hint)
    if get_origin(hint) in UNIONS:
        others = [each for each in get_args(hint) if each is not NoneType]
        return len(others) == 1 and is_record(others[0])
    kind = get_origin(hint) or hint
    return isinstance(kind, type) and dataclasses.is_dataclass(kind)


def shown(hint: Any) -> str:
    """Return a hint as it is written where its names are imported: ``list[Line] | None``."""
    origin, args = get_origin(hint), get_args(hint)
    if origin is Annotated:
        limits = [repr(each) for each in args[1:] if type(each).__module__ == "msgspec"]
        limits = [each.removeprefix("msgspec.") for each in limits]
        return f"Annotated[{', '.join([shown(args[0]), *limits])}]" if limits else shown(args[0])
    if origin in UNIONS:
        return " | ".join(map(shown, args))
    if origin is not None and args:
        return f"{shown(origin)}[{', '.join(map(repr if origin is Literal else shown, args))}]"
    if hint is ...:
        return "..."
    return "None" if hint in (None, NoneType) else str(getattr(hint, "__name__", hint))
