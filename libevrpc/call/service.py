"""`service`: the mark of a class whose annotations are its contract."""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from itertools import repeat
from typing import TYPE_CHECKING, Any, NamedTuple, overload
from weakref import WeakKeyDictionary, ref

from libevrpc.call.hooks import hook_kind
from libevrpc.errors import StatusCode, UsageError

if TYPE_CHECKING:
    from libevrpc.call.keys import DeclaredKey


class Method(NamedTuple):
    """A public method, without a reference that would keep its class alive in `_marks`."""

    get_function: Callable[[], Any]
    owner_index: int  # in the `__mro__` of the class
    is_static: bool
    is_hook: bool


@dataclass(frozen=True, slots=True, eq=False, repr=False)
class Mark:
    """The arguments of `service`, and the members that its class had; `Contract` checks them."""

    name: str
    errors: tuple[Any, ...] | Mapping[Any, Any]
    key: DeclaredKey | None
    members: Mapping[str, Method | None]


@overload
def service[Class: type](kind: Class, /) -> Class: ...
@overload
def service[Class: type, Error: type[Exception]](
    *,
    name: str | None = None,
    errors: Iterable[type[Exception]] | Mapping[Error, StatusCode] = (),
    key: str | None = None,
    spill: bool = False,
) -> Callable[[Class], Class]: ...
def service(
    kind: Any = None,
    /,
    *,
    name: str | None = None,
    errors: Any = (),
    key: str | None = None,
    spill: bool = False,
) -> Any:
    """Declare a class as a typed service, for `RpcServer.add_object` and `RpcClient.proxy`.

    The parameters and results of its public methods are validated and converted according to their
    annotations. The class may be a protocol or a base class; see docs/howto/typed-services.md.

    Args:
        kind: the decorated class.
        name: the service name; by default the name of the class.
        errors: exception classes that are raised again in the caller. Their status is
            `FAILED_PRECONDITION`, unless you pass a mapping from class to status.
        key: a parameter of every method, such as `"user"`, or a field of one, as in
            `"order.user"`. Calls with equal keys run at one server, which can keep their state in
            a `PerKey`; see docs/howto/keys.md.
        spill: whether other servers may stand in for a key's server while that is full or fails.
            It suits caches.
    """
    if not isinstance(errors, Iterable) or isinstance(errors, str | type):
        raise UsageError(f"errors = {errors!r}: write a list, such as errors=[OutOfStock]")
    if name is not None and not (isinstance(name, str) and name and "/" not in name):  # type: ignore[redundant-expr]
        raise UsageError(f"name = {name!r}: write a text without a slash, such as 'shop.Orders'")
    declared = dict(errors) if isinstance(errors, Mapping) else tuple(errors)
    declaration = declared_key(key, spill)

    def mark(kind: Any) -> Any:
        if not isinstance(kind, type):
            raise UsageError(f"@service is for a class, not for {kind!r}; a name is name='...'")
        _marks[kind] = Mark(name or kind.__name__, declared, declaration, members_of(kind))
        return kind

    return mark if kind is None else mark(kind)


def members_of(kind: type) -> dict[str, Method | None]:
    """Return the public attributes that a class has now; those that are no methods are None."""
    members: dict[str, Method | None] = {}
    for index, owner in reversed([*enumerate(kind.__mro__)]):
        for name in (each for each in vars(owner) if not each.startswith("_")):
            found, members[name] = vars(owner)[name], None
            # Not `isinstance`, which would make a lazy proxy load its object.
            is_static = issubclass(type(found), staticmethod)
            function = (
                found.__func__ if is_static or issubclass(type(found), classmethod) else found
            )
            if callable(function) and hasattr(type(function), "__get__"):
                get = (
                    ref(function) if type(function).__weakrefoffset__ else repeat(function).__next__
                )
                members[name] = Method(get, index, is_static, bool(hook_kind(kind, name)))
    return members


def declared_key(key: object, spill: object) -> DeclaredKey | None:
    """Return the declaration in the arguments `key` and `spill`, if there is one.

    Raises:
        UsageError: they are invalid.
    """
    if not isinstance(spill, bool) or (spill and key is None):
        raise UsageError(f"spill = {spill!r}: write True or False, together with key='...'")
    if key is None:
        return None
    if not (isinstance(key, str) and all(map(str.isidentifier, key.split(".")))):
        raise UsageError(
            f"key = {key!r}: name a parameter or a field, as in 'user' or 'order.user'"
        )
    from libevrpc.call.keys import DeclaredKey  # Most programs need none of its imports.

    return DeclaredKey(key, spill)


_marks: WeakKeyDictionary[type, Mark] = WeakKeyDictionary()
"""Not an attribute of the class: that would be a member of a Protocol, and be inherited."""


def mark_of(kind: type) -> Mark | None:
    """Return the arguments with which this very class was marked; None: it was not."""
    return _marks.get(kind)


def declarations_of(name: str) -> list[type]:
    """Return the classes with which this process declares a typed service of this name."""
    classes = filter(None, (each() for each in _marks.keyrefs()))
    return [each for each in classes if _marks[each].name == name]


def services_in(kind: type) -> list[type]:
    """Return the marked classes that a class is or implements, without their own marked bases."""
    marked = [each for each in kind.__mro__ if each in _marks]
    return [each for each in marked if not any(each in other.__mro__[1:] for other in marked)]
