"""The names under which earlier releases offered internal members of public classes.

Such a member is spelled `_name_`. The leading underscore hides it from editors. The trailing one
keeps it apart from the private names of a program's subclass, as in `enum` and `ctypes`.
"""

from collections.abc import Callable
from operator import attrgetter
from typing import Any

__all__: list[str] = []


def also_named[Class: type](*names: str) -> Callable[[Class], Class]:
    """Offer each member `_name_` of a class as `name` too, unseen by editors and type checkers.

    The library uses only `_name_`, so an alias costs its calls nothing. A subclass may define a
    member under either name in its own body.
    """

    def decorate(owner: Any) -> Any:
        methods = [name for name in names if _is_method(vars(owner).get(f"_{name}_"))]
        for name in names:
            internal = f"_{name}_"
            setattr(owner, name, vars(owner)[internal] if name in methods else _alias_of(internal))

        def init_subclass(subclass: type, /, **keywords: Any) -> None:
            super(owner, subclass).__init_subclass__(**keywords)
            for name in names:
                if name in methods:
                    _override_both(subclass, name, f"_{name}_")
                elif name in vars(subclass):
                    setattr(subclass, f"_{name}_", vars(subclass)[name])

        owner.__init_subclass__ = classmethod(init_subclass)
        return owner

    return decorate


def _is_method(member: object) -> bool:
    """Return True for a method in Python or in C. `inspect` would slow down `import libevrpc`."""
    return callable(member) and hasattr(member, "__get__")


def _alias_of(attribute: str) -> property:
    return property(
        attrgetter(attribute),
        lambda self, value: setattr(self, attribute, value),
        lambda self: delattr(self, attribute),
    )


def _override_both(subclass: type, *spellings: str) -> None:
    """Give both spellings of a method the nearest definition that either of them has."""
    nearest = _nearest(subclass, *spellings)
    for name in spellings:
        # A needless copy would hide the method of a later base in a class with several.
        if _nearest(subclass, name) is not nearest:
            setattr(subclass, name, nearest)


def _nearest(subclass: type, *names: str) -> object:
    bases = map(vars, subclass.__mro__)
    return next(base[name] for base in bases for name in names if name in base)
