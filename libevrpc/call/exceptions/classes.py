"""Find out where a class of exceptions keeps the arguments of its constructor."""

from __future__ import annotations

import dis
import inspect
from collections.abc import Collection, Iterator
from types import CodeType
from typing import Any, TypeVar

from libevrpc.errors import Errno, RpcError

_Exception = TypeVar("_Exception", bound=BaseException)


def attributes_of(exception: BaseException) -> dict[str, Any]:
    """Return what an exception holds in its dict and its slots, those of builtins included."""
    names = [*vars(exception), *_slots_of(type(exception).__mro__)]
    return {
        name: getattr(exception, name)
        for name in names
        if not name.startswith("__") and hasattr(exception, name)
    }


def blank(kind: type[_Exception]) -> _Exception:
    """Return an exception without running its constructor.

    Raises:
        RpcError: 2002, the class does not allow that.
    """
    base: Any = kind
    while not inspect.isbuiltin(base.__new__):
        base = base.__base__
    try:
        made: _Exception = base.__new__(kind)
    except TypeError:
        text = f"{kind.__name__} cannot be made from its fields; declare another class"
        raise RpcError.from_errno(Errno.BAD_RESPONSE, text) from None
    return made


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


def aliases_of(kind: type) -> dict[str, str]:
    """Return the public attribute of each parameter that is kept, as it is, under another name."""
    return {
        used[0]: name
        for name, used, is_copy in _assignments_of(kind)
        if is_copy and name != used[0]
    }


def carried_attributes(kind: type, fields: Collection[str]) -> frozenset[str]:
    """Return the public attributes that are sent although they are no fields.

    They are made from a parameter that is not kept itself, or have a default in the class, or
    belong to a builtin, as `OSError.filename` does.
    """
    assignments = [found for each in kind.__mro__ for found in _assignments_of(each)]
    kept = {name for name, _, _ in assignments if name in fields}
    names = {name for name, used, _ in assignments if not kept.issuperset(used)}
    names.update(_slots_of([each for each in kind.__mro__ if each.__module__ == "builtins"]))
    if issubclass(kind, AttributeError):
        names.discard("obj")  # Python sets it to whichever object lacked the attribute
    for each in kind.__mro__:
        names.update(name for name, value in vars(each).items() if not hasattr(value, "__get__"))
    return frozenset(name for name in names if not name.startswith("_"))


def _slots_of(classes: Collection[type]) -> list[str]:
    members = (member for each in classes for member in vars(each).items())
    return [name for name, member in members if inspect.ismemberdescriptor(member)]


def _constructors_of(kind: Any) -> list[CodeType]:
    found = map(inspect.unwrap, (kind.__init__, getattr(kind, "__post_init__", object)))
    return [each.__code__ for each in found if inspect.isfunction(each)]


def _assignments_of(kind: type) -> Iterator[tuple[str, list[str], bool]]:
    """Yield each public attribute that a constructor assigns.

    With its name come the parameters in the statement, and whether that only copies one of them.
    """
    for code in _constructors_of(kind):
        named, *starred = inspect.getargs(code)
        parameters = {*named[1:], *starred}
        loaded: list[str] = []
        only_loads, stored, after_call = True, False, False
        for each in dis.get_instructions(code):
            # Since Python 3.13, one instruction may load two variables.
            names = each.argval if isinstance(each.argval, tuple) else (each.argval,)
            if stored and names != code.co_varnames[:1] and each.opname != "STORE_ATTR":
                loaded, only_loads, stored = [], True, False  # no further target follows
            if "LOAD_FAST" in each.opname or each.opname == "LOAD_DEREF":
                loaded += names[each.opname.startswith("STORE") :]
            elif each.opname == "STORE_ATTR":
                used, stored = [name for name in loaded if name in parameters], True
                if not each.argval.startswith("_") and each.argval != "args":
                    yield each.argval, used, only_loads and len(loaded) == 2 and len(used) == 1
            elif each.opname in ("RESUME", "STORE_FAST") or (
                each.opname == "POP_TOP" and after_call
            ):
                loaded, only_loads = [], True
            else:
                only_loads = False
            after_call = each.opname.startswith("CALL")  # POP_TOP also occurs within `a or b`
