"""Makes a decorated method look like an ordinary one, and take its arguments as one does."""

import contextlib
import functools
import inspect
from collections.abc import Callable, Sequence
from types import MethodType
from typing import Any

from libevrpc.call.interception import is_async
from libevrpc.encoding.hints import signature_of

Function = Callable[..., Any]

DECORATORS_MAX = 8
INLINE_MARK = "__evrpc_inline__"


def is_inline(handler: object) -> bool:
    """Return True for a handler that `libevrpc.inline` has marked."""
    return getattr(handler, INLINE_MARK, False) is True


def served_method(target: object, name: str, *, is_typed: bool = True) -> Function | None:
    """Return an object's callable attribute, such that its signature shows how to call it.

    `inspect` reports the signature of the innermost function, which misleads in two ways. A
    descriptor such as `alru_cache` has bound `self` already, and a wrapper may take no keywords.

    Args:
        is_typed: its callers pass the declared parameters. Otherwise, a descriptor whose result
            takes any arguments is left alone, because it may supply some of them itself.
    """
    function: Function | None = getattr(target, name, None)
    if not callable(function):
        return None
    with contextlib.suppress(TypeError, ValueError):  # a builtin hides its signature
        return _of_descriptor(target, name, function, is_typed) or _with_keywords(function)
    return function


def _of_descriptor(
    target: object, name: str, function: Function, is_typed: bool
) -> Function | None:
    """Return a bound method that calls what a decorator's `__get__` has returned, if one has."""
    found = inspect.getattr_static(target if isinstance(target, type) else type(target), name, None)
    if inspect.ismethod(function) or inspect.isfunction(found) or isinstance(found, staticmethod):
        return None
    dispatches = isinstance(found, functools.singledispatchmethod)
    inner = getattr(found, "func" if dispatches else "__wrapped__", None)
    inner = getattr(inner, "__func__", inner)
    if not (callable(inner) and hasattr(type(found), "__get__") and _shows_self(inner)):
        return None
    # Some descriptors store their result in the object. Anything else there replaces the method.
    stored = name in getattr(target, "__dict__", ())
    if stored and inspect.unwrap(function) is not inspect.unwrap(inner):
        return None
    declared = list(signature_of(inner).parameters)
    shown = signature_of(function).parameters
    is_open = {each.kind.name for each in shown.values()} - {"VAR_KEYWORD"} == {"VAR_POSITIONAL"}
    if is_open and not (is_typed or dispatches):
        return None
    if not is_open and list(shown) not in (declared, declared[1:]):  # it has changed them
        return None
    method = MethodType(inner, target)
    by_place, by_name = _takes(signature_of(method), function, method)
    # Caches have other keys for keywords, so `cache_invalidate(7)` would miss such an entry.
    prefers_places = dispatches or list(shown) == declared or not by_name
    return _forwarder(function, method, by_place and prefers_places, is_inline(found))


def _with_keywords(function: Function) -> Function:
    """Return a function that also takes keywords, if a wrapper takes arguments only by position."""
    if not hasattr(function, "__wrapped__"):
        return function
    by_place, by_name = _takes(signature_of(function), function)
    return _forwarder(function, function, True, False) if by_place and not by_name else function


def _takes(signature: inspect.Signature, *functions: Any) -> tuple[bool, bool]:
    """Return whether the functions' wrappers take these parameters by position, and by name."""
    parameters = signature.parameters.values()
    unnamed = [each for each in parameters if each.kind is each.POSITIONAL_ONLY]
    names = [each.name for each in parameters if each.kind is each.POSITIONAL_OR_KEYWORD]
    keywords = [each.name for each in parameters if each.kind is each.KEYWORD_ONLY]
    wrappers = [each for function in functions for each in _wrapper_signatures(function)]

    def fit(positional: Sequence[object], named: Sequence[str]) -> bool:
        try:
            for each in wrappers:
                each.bind(*positional, **dict.fromkeys(named))
        except TypeError:
            return False
        return True

    by_place = fit([*unnamed, *names], keywords) or fit([*unnamed, *names], ())
    return by_place, fit(unnamed, names + keywords) or fit(unnamed, names)


def _wrapper_signatures(layer: Any) -> list[inspect.Signature]:
    """Return the own signature of each wrapper around a function, without a bound `self`."""
    found = []
    owner = None
    for _ in range(DECORATORS_MAX):
        if inspect.ismethod(layer):
            owner = layer.__self__
            layer = layer.__func__
        if not hasattr(layer, "__wrapped__"):
            break
        with contextlib.suppress(ValueError):  # a wrapper in C has no signature of its own
            bound = layer if owner is None else MethodType(layer, owner)
            found.append(signature_of(bound, follow_wrapped=False))
        layer = layer.__wrapped__
        if owner is None and _shows_self(layer):  # a descriptor binds it
            owner = layer
    return found


def _shows_self(function: Function) -> bool:
    """Return True for a method that is not bound; only the name of its parameter shows that."""
    return next(iter(signature_of(function).parameters), "").strip("_") in ("self", "cls")


def _forwarder(function: Function, like: Function, by_place: bool, inline: bool) -> Function:
    """Return a function that looks like `like` and calls `function`, by position if `by_place`."""
    parameters = signature_of(like).parameters.values()
    places = [each for each in parameters if by_place and each.kind <= each.POSITIONAL_OR_KEYWORD]
    first = int(inspect.ismethod(like))

    def call(*given: Any, **keywords: Any) -> Any:
        positional = given[first:]
        rest = places[len(positional) :]
        while rest and (rest[-1].name not in keywords or rest[-1].kind is rest[-1].POSITIONAL_ONLY):
            rest.pop()
        moved = [keywords.pop(each.name, each.default) for each in rest]
        return function(*positional, *moved, **keywords)

    async def call_async(*given: Any, **keywords: Any) -> Any:
        result = call(*given, **keywords)
        return await result if inspect.isawaitable(result) else result

    # `is_async` would not find an async wrapper that lies between this one and a plain function.
    awaits = (is_async(function) or is_async(like)) and not is_async(inspect.unwrap(like))
    made = functools.wraps(getattr(like, "__func__", like))(call_async if awaits else call)
    setattr(made, INLINE_MARK, inline or is_inline(function) or is_inline(like))
    return MethodType(made, like.__self__) if inspect.ismethod(like) else made
