"""Read and set the attributes of exceptions, whatever their constructors do."""

import contextlib
import inspect
from collections.abc import Collection
from types import CodeType
from typing import Any

from libevrpc.encoding.hints import signature_of
from libevrpc.errors import Errno, RpcError


def attributes_of(exception: BaseException) -> dict[str, Any]:
    """Return what an exception holds in its dict and its slots, those of builtins included."""
    names = [*vars(exception), *_slots_of(type(exception).__mro__)]
    return {
        name: getattr(exception, name)
        for name in names
        if not name.startswith("__") and hasattr(exception, name)
    }


def make_with[AnyError: BaseException](
    kind: type[AnyError], attributes: dict[str, Any]
) -> AnyError:
    """Return an exception with these attributes, without running its constructor.

    Raises:
        RpcError: 2002, the class does not allow that.
    """
    base: Any = kind
    while not inspect.isbuiltin(base.__new__):
        base = base.__base__
    try:
        made: AnyError = base.__new__(kind)
    except TypeError:
        text = f"{kind.__name__} cannot be made from its fields; declare another class"
        raise RpcError.from_errno(Errno.BAD_RESPONSE, text) from None
    set_attributes(made, attributes)
    return made


def set_attributes(exception: BaseException, attributes: dict[str, Any]) -> None:
    """Set attributes, also of a frozen dataclass. A property that refuses its value is skipped."""
    builtin = builtin_attributes(type(exception))
    for name, value in attributes.items():
        if name in builtin and getattr(exception, name, ...) is value:
            continue  # OSError's message would show a None that was set
        with contextlib.suppress(Exception):
            object.__setattr__(exception, name, value)


def parameters_of(kind: Any) -> list[str]:
    """Return the named parameters of a constructor that is written in Python."""
    if not inspect.isfunction(kind.__init__):
        return []
    _, *parameters = signature_of(kind.__init__).parameters.values()
    return [
        each.name for each in parameters if each.kind not in (each.VAR_POSITIONAL, each.VAR_KEYWORD)
    ]


def passes_args(kind: type) -> bool:
    """Return True if the constructors choose `args`; else Python keeps all their arguments."""
    for each in kind.__mro__:
        if "__init__" in vars(each):
            names = {name for code in _constructors_of(each) for name in code.co_names}
            if "args" in names or not inspect.isfunction(vars(each)["__init__"]):
                break
            if "__init__" not in names:
                return False
            if "super" not in names and not names.isdisjoint({"Exception", "BaseException"}):
                break
    return True


def builtin_attributes(kind: type) -> frozenset[str]:
    """Return where builtin base classes keep their arguments, such as `OSError.filename`."""
    names = _slots_of([each for each in kind.__mro__ if each.__module__ == "builtins"])
    # Python sets `AttributeError.obj` to whichever object lacked the attribute.
    return frozenset(name for name in names if name != "obj" and not name.startswith("_"))


def _slots_of(classes: Collection[type]) -> list[str]:
    members = (member for each in classes for member in vars(each).items())
    return [name for name, member in members if inspect.ismemberdescriptor(member)]


def _constructors_of(kind: Any) -> list[CodeType]:
    found = map(inspect.unwrap, (kind.__init__, getattr(kind, "__post_init__", object)))
    return [each.__code__ for each in found if inspect.isfunction(each)]
