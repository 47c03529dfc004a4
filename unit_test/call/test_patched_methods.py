"""Services whose methods a test has patched, before their contract was first read."""

import contextlib
import gc
import weakref
from functools import wraps
from unittest import mock

import pytest

import libevrpc
from libevrpc import RpcError, testing
from libevrpc.call.contract import contract_of

pytestmark = pytest.mark.live


def new_service():
    class Base[Item]:
        def inherited(self, item: Item) -> int:
            return 1

    @libevrpc.service
    class Prices(Base[str]):
        source = None

        def plain(self, item: str) -> int:
            return 1

        async def awaited(self, item: str) -> int:
            return 1

        @staticmethod
        def static(item: str) -> int:
            return 1

        @classmethod
        def of_class(cls, item: str) -> int:
            return 1

        @libevrpc.on_start
        def connect(self) -> None:
            pass

    return Prices


METHODS = "inherited", "plain", "awaited", "static", "of_class"
PATCHES = {
    "mock": {"return_value": 7},
    "autospec": {"autospec": True, "return_value": 7},
    "async mock": {"new_callable": mock.AsyncMock, "return_value": 7},
    "function": {"new": lambda self, item: 7},  # as with monkeypatch.setattr
}


@pytest.mark.parametrize("options", PATCHES.values(), ids=PATCHES)
def test_a_patch_is_served_while_it_lasts(options):
    def results():
        with testing.serve(kind()) as served:
            prices = served.client.proxy(kind)
            for name in METHODS:
                with pytest.raises(RpcError, match="INVALID_ARGUMENT"):
                    served.client.call(f"Prices.{name}", 5)
            return {getattr(prices, name)("bolt") for name in METHODS}

    kind = new_service()
    with contextlib.ExitStack() as stack:
        for name in METHODS:
            stack.enter_context(mock.patch.object(kind, name, **options))
        assert results() == {7}
    assert results() == {1}


@pytest.mark.parametrize("name", ["connect", "source"])
def test_a_patch_adds_no_method(name, monkeypatch):
    monkeypatch.setattr(kind := new_service(), name, lambda self: None)
    assert tuple(contract_of(kind).methods) == METHODS


def test_a_class_decorator_may_still_wrap_add_and_remove_methods():
    def added(self) -> int: ...

    kind = new_service()
    kind.plain = wrapper = wraps(kind.plain)(lambda self, item: 2)
    kind.added = added
    kind.inherited, kind._kept = None, kind.awaited  # noqa: SLF001
    del kind.awaited
    methods = contract_of(kind).methods
    assert list(methods) == ["plain", "static", "of_class", "added"]
    assert methods["plain"].function is wrapper


def test_the_mark_does_not_keep_a_class_alive():
    kind = weakref.ref(new_service())
    gc.collect()
    assert kind() is None
