"""A decorated method is served as a local call would run it."""

import functools
import itertools
import threading
from collections.abc import Iterator

import pydantic
import pytest

import libevrpc
from libevrpc import RpcError, testing
from libevrpc.gen import health_pb2

pytestmark = pytest.mark.live

HEALTH = health_pb2.DESCRIPTOR.services_by_name["Health"]


def by_position(function):
    return functools.wraps(function)(lambda *given: function(*given))


def renaming(function):
    return functools.wraps(function)(lambda me, x, *rest, **named: function(me, x, *rest, **named))


class Binding:
    """Returns an object that shows the unbound function, as async_lru does."""

    def __init__(self, function, *bound):
        functools.update_wrapper(self, function, updated=())
        self.bound = bound

    def __get__(self, instance, owner):
        return self if instance is None else type(self)(self.__wrapped__, instance)

    def __call__(self, *given, **named):
        return self.__wrapped__(*self.bound, *given, **named)


class Storing(Binding):
    """Keeps that object in the instance, as cachetools does."""

    def __get__(self, instance, owner):
        made = super().__get__(instance, owner)
        return made if instance is None else vars(instance).setdefault(self.__name__, made)


class Partial(Binding):
    def __get__(self, instance, owner):
        return functools.partial(self.__call__, instance)


def stacked(function):
    return Binding(by_position(function))


DECORATORS = [by_position, renaming, Binding, Storing, stacked, pydantic.validate_call]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("decorator", "typed"), [*itertools.product(DECORATORS, [False, True]), (Partial, True)]
)
def test_methods_of_objects(decorator, typed):
    class Sums:
        @decorator
        def plain(self, one: int, two: int = 20, three: int = 300) -> int:
            return one + two + three

        @decorator
        async def coroutine(self, one: int, controller, three: int = 300) -> int:
            return one + 20 * bool(controller.peer) + three

        @decorator
        def count(self, end: int) -> Iterator[int]:
            yield from range(end)

    with testing.serve((libevrpc.service(Sums) if typed else Sums)()) as served:
        for name in ("Sums.plain", "Sums.coroutine"):
            assert served.client.call(name, 1) == 321
            assert served.client.call(name, three=400, one=1) == 421
            with pytest.raises(RpcError, match="INVALID_ARGUMENT"):
                served.client.call(name, three=400)
        assert list(served.client.stream("Sums.count", end=2)) == [0, 1]


@pytest.mark.slow
@pytest.mark.parametrize("decorator", [*DECORATORS, functools.singledispatchmethod])
def test_protobuf_handlers(decorator):
    class Health(libevrpc.service_base(HEALTH)):
        @decorator
        def check(self, request):
            return health_pb2.HealthCheckResponse(status=2)

        @decorator
        async def watch(self, request, controller):
            yield health_pb2.HealthCheckResponse(status=2 * bool(controller.peer))

    with testing.serve(Health()) as served:
        stub, request = served.client.stub(HEALTH), health_pb2.HealthCheckRequest()
        assert [each.status for each in (stub.Check(request), *stub.Watch(request))] == [2, 2]


def test_what_a_decorator_receives_and_where_it_runs():
    class Awaiting(Binding):
        async def __call__(self, *given, **named):
            return str((given, named))

    def showing(function):
        return functools.wraps(function)(lambda self, *given, **named: str((given, named)))

    @libevrpc.service
    class Shown:
        @Awaiting
        def descriptor(self, one: int, two: int = 2) -> str: ...

        @showing
        def wrapper(self, one: int, two: int = 2) -> str: ...

        @libevrpc.inline
        @Binding
        def thread(self) -> str:
            return threading.current_thread().name

        @Binding
        def replaced(self, one: int) -> int: ...

    (shown := Shown()).replaced = lambda **named: named["one"]
    with testing.serve(shown) as served:
        proxy = served.client.proxy(Shown)
        assert "loop" in proxy.thread()
        assert (proxy.descriptor(1), proxy.wrapper(1)) == ("((1,), {})", "((), {'one': 1})")
        assert proxy.replaced(1) == 1


def test_an_inherited_method_is_implemented_if_it_returns():
    @libevrpc.service
    class Base:
        def items(self) -> list[int]:
            return []

        def names(self) -> dict[str, int]:
            return {}

        def owner(self) -> str | None:
            return None

        def dots(self) -> None: ...

        def documented(self) -> None:
            """Do it, and return."""  # no return

        def raises(self) -> None:
            raise NotImplementedError

        @Storing
        def described(self) -> None: ...

        @by_position
        def wrapped(self, one: int = 1) -> None: ...

    class Child(Base):
        pass

    with testing.serve(Child()) as served:
        proxy = served.client.proxy(Base)
        assert (proxy.items(), proxy.names(), proxy.owner()) == ([], {}, None)
        for name in ("dots", "documented", "raises", "described", "wrapped"):
            with pytest.raises(RpcError, match="not implemented here"):
                getattr(proxy, name)()


def test_a_descriptor_may_supply_an_argument_of_a_plain_object(rpc_serve):
    class WithDatabase:
        def __init__(self, function):
            functools.update_wrapper(self, function)

        def __call__(self, owner, *given):
            return self.__wrapped__(owner, "database", *given)

        def __get__(self, owner, kind=None):
            return lambda *given: self(owner, *given)

    class Stock:
        @WithDatabase
        def count(self, database, item):
            return [database, item]

    assert rpc_serve(Stock()).client.call("Stock.count", "bolt") == ["database", "bolt"]


def test_an_inherited_method_is_implemented_if_only_some_cases_are_not():
    @libevrpc.service
    class Base:
        def count(self, step: int) -> Iterator[int]:
            if step < 0:
                raise NotImplementedError
            while True:
                yield step

    class Child(Base):
        pass

    with testing.serve(Child()) as served:
        assert next(served.client.proxy(Base).count(3)) == 3
